//! Tables of the differences that two stored values yield.

use etcdr_restore_engine::kubernetes::{self, ObjectName, Selector};
use etcdr_schemas::Revision;
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde_json::{Value, json};

use super::*;

fn rules(selector: Selector) -> DiffRules {
    DiffRules { selector, all_kinds: false, detail: Detail::Fields, encryption: Vec::new() }
}

fn named(object: &str) -> Selector {
    let objects = vec![ObjectName::parse(object).unwrap()];
    Selector { objects, namespace: Some("a".into()), ..Selector::default() }
}

fn add(differences: &mut Differences, rules: &DiffRules, key: &str, values: [&[u8]; 2]) {
    let [before, after] = values.map(|value| {
        let (key, checksum) = (key.into(), kubernetes::value_checksum(value));
        let state = KeyState {
            key,
            value: value.into(),
            checksum,
            revision: Revision(2),
            has_lease: false,
        };
        if value == b"null" { None } else { Some(KeptVersion::Whole(state)) }
    });
    differences.add(&Summarizer::new(rules), before, after);
}

/// Describes the difference of one key in a line. A value of `null` is a missing key.
fn describe_bytes(rules: &DiffRules, key: &str, values: [&[u8]; 2]) -> String {
    let mut differences = Differences::default();
    add(&mut differences, rules, key, values);
    let Some(object) = differences.objects().pop() else {
        let OmittedDifferences { routine, status_only, .. } = differences.omitted;
        return format!("{routine} routine, {status_only} status");
    };

    let mut words = vec![format!("{:?}{}", object.change, if object.encrypted { "?" } else { "" })];
    for field in object.fields {
        let [before, after] = [field.before, field.after]
            .map(|value| value.map(|value| value.to_string()).unwrap_or_default());
        words.push(format!("{}:{before}>{after}", field.path));
    }
    words.join(" ").replace('"', "'")
}

fn describe(rules: &DiffRules, path: &str, before: &Value, after: &Value) -> String {
    let [before, after] = [before, after].map(|value| value.to_string().into_bytes());
    describe_bytes(rules, &format!("/registry/{path}"), [&before, &after])
}

#[test]
fn fields_have_paths_that_name_list_items() {
    let (a, b) = (json!({"name": "a", "v": 1}), json!({"name": "b"}));
    let cases = [
        (json!({"n": 3}), json!({"n": 0}), "s.n:3>0"),
        (json!(null), json!({"a.b": {"c": 1}, "d": {}}), "s['a.b']:>{'c':1} s.d:>{}"),
        (json!([a]), json!([b, {"name": "a", "v": 2}]), "s[a].v:1>2 s[b]:>{'name':'b'}"),
        (
            json!([b, {"name": "c"}]),
            json!([{"name": "c"}, b]),
            "s[0]:>{'name':'c'} s[1]:{'name':'c'}>",
        ),
        (json!([{"v": 1}, {"v": 2}]), json!([{"v": 1}]), "s[1]:{'v':2}>"),
        (
            json!([{"v": 1}, {"v": 2}, {"v": 3}]),
            json!([{"v": 2}, {"v": 4}]),
            "s[0]:{'v':1}> s[2].v:3>4",
        ),
        (json!(["x"]), json!(["x", "y"]), "s:['x']>['x','y']"),
    ];
    let rules = rules(DiffRules::all_keys());
    for (before, after, expected) in cases {
        let found = describe(&rules, "a.io/mice/a/b", &json!({"s": before}), &json!({"s": after}));
        assert_eq!(found, format!("Changed {expected}"));
    }
}

#[test]
fn routine_writes_are_counted_unless_they_are_requested() {
    let owned = json!({"metadata": {"ownerReferences": [{"controller": true}]}});
    let labels = json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"});
    let updated = json!({"status": 1, "metadata": {"generation": 2, "managedFields": [{}],
        "annotations": {"deployment.kubernetes.io/revision": "2"}}});
    let (none, plain) = (json!(null), json!({"metadata": {}}));
    let cases = [
        ("events/a/b", &none, &plain, "1 routine, 0 status"),
        ("ranges/serviceips", &plain, &owned, "1 routine, 0 status"),
        ("pods/a/b", &owned, &none, "1 routine, 0 status"),
        ("pods/a/b", &plain, &none, "Deleted"),
        ("configmaps/a/b", &none, &owned, "Created"),
        (
            "services/endpoints/a/b",
            &none,
            &json!({"metadata": {"labels": labels}}),
            "1 routine, 0 status",
        ),
        ("services/endpoints/a/b", &none, &plain, "Created"),
        ("deployments/a/b", &plain, &updated, "0 routine, 1 status"),
        ("deployments/a/b", &plain, &json!({"metadata": {}, "status": 1}), "0 routine, 1 status"),
        ("deployments/a/b", &plain, &json!({"metadata": {"generation": 2}}), "0 routine, 1 status"),
    ];
    let default = rules(DiffRules::all_keys());
    let all_kinds = DiffRules { all_kinds: true, ..default.clone() };
    for (path, before, after, expected) in cases {
        assert_eq!(describe(&default, path, before, after), expected, "{path}");
        assert!(!describe(&all_kinds, path, before, after).contains("routine"), "{path}");
    }
    assert_eq!(describe(&rules(named("pods")), "pods/a/b", &owned, &none), "Deleted");
}

#[test]
fn values_of_secrets_are_never_shown() {
    let secret = |value: &str| {
        let annotations = json!({kubernetes::LAST_APPLIED_ANNOTATION: value, "copy": value});
        json!({"kind": "Secret", "data": {"password": value}, "typed": value, "#9": [value],
            "metadata": {"annotations": annotations, "labels": {"v": value.len()}}})
        .to_string()
    };
    let (old, new) = (secret("hunter2"), secret("hunter22"));
    let custom = Selector { keys: vec!["/k8s/secrets/a/b".into()], ..Selector::default() };
    let selections = [
        (DiffRules::all_keys(), "/registry/secrets/a/b"),
        (named("secret/b"), "/registry/secrets/a/b"),
        (custom, "/k8s/secrets/a/b"),
    ];
    for (selector, key) in selections {
        let rules = DiffRules { all_kinds: true, ..rules(selector) };
        let found = describe_bytes(&rules, key, [old.as_bytes(), new.as_bytes()]);
        assert!(found.contains("data.password:> ") && found.contains("labels.v:7>8"), "{found}");
        assert!(!found.contains("hunter"), "{found}");
    }

    let broken = describe_bytes(&rules(named("secret/b")), "/registry/secrets/a/b", [b"x", b"y"]);
    assert_eq!(broken, "Changed value:>");
}

/// Returns a configuration with one AES key, and `value` encrypted with it.
fn encrypt(key_byte: u8, etcd_key: &str, value: &str) -> (EncryptionConfig, Vec<u8>) {
    use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
    use base64::Engine as _;

    let secret = base64::engine::general_purpose::STANDARD.encode([key_byte; 32]);
    let keys = json!({"keys": [{"name": format!("k{key_byte}"), "secret": secret}]});
    let config = json!({"resources": [{"resources": ["*.*"], "providers": [{"aesgcm": keys}]}]});
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[key_byte; 32]).unwrap());
    let mut data = value.as_bytes().to_vec();
    let nonce = Nonce::assume_unique_for_key([0; 12]);
    key.seal_in_place_append_tag(nonce, Aad::from(etcd_key), &mut data).unwrap();
    let stored = [format!("k8s:enc:aesgcm:v1:k{key_byte}:").as_bytes(), &[0; 12], &data].concat();
    (EncryptionConfig::parse(&config.to_string()).unwrap(), stored)
}

#[test]
fn encrypted_values_are_compared_as_plaintext_and_shown_only_by_name() {
    let key = "/registry/configmaps/a/b";
    let (first_config, old) = encrypt(1, key, r#"{"v": 1}"#);
    let (second_config, rotated) = encrypt(2, key, r#"{"v": 1}"#);
    let (_, changed) = encrypt(2, key, r#"{"v": 2}"#);
    let both = vec![first_config, second_config];
    let cases = [
        (named("cm"), &both[..], &rotated, "0 routine, 0 status"),
        (named("cm"), &both, &changed, "Changed v:>"),
        (named("cm/b"), &both, &changed, "Changed v:1>2"),
        (named("cm/b"), &both[..1], &rotated, "Changed?"),
    ];
    for (selector, configs, new, expected) in cases {
        let rules = DiffRules { encryption: configs.to_vec(), ..rules(selector) };
        assert_eq!(describe_bytes(&rules, key, [&old, new]), expected);
    }
}

#[test]
fn values_of_plain_keys_are_shown_only_by_name() {
    let exact = Selector { keys: vec!["/app/a".into()], ..Selector::default() };
    let prefix = Selector { prefix: true, ..exact.clone() };
    assert_eq!(describe_bytes(&rules(exact), "/app/a", [b"1", b"2"]), "Changed value:'1'>'2'");
    assert_eq!(describe_bytes(&rules(prefix), "/app/a", [b"1", b"2"]), "Changed");
}

#[test]
fn labels_select_an_object_at_either_point() {
    let rules = rules(Selector { labels: "app=web".parse().ok(), ..named("cm") });
    let object = |app: &str| json!({"metadata": {"labels": {"app": app}}});
    for (before, after, is_selected) in
        [("web", "db", true), ("db", "web", true), ("a", "b", false)]
    {
        let found = describe(&rules, "configmaps/a/b", &object(before), &object(after));
        assert_eq!(found.starts_with("Changed"), is_selected, "{found}");
    }
}

#[test]
fn undelete_is_printed_only_for_what_revert_cannot_take_back() {
    let rules = rules(DiffRules::all_keys());
    let mut differences = Differences::default();
    let deleted = ["persistentvolumeclaims/b/x", "persistentvolumeclaims/a/x", "namespaces/a"];
    for key in deleted.map(|path| format!("/registry/{path}")) {
        add(&mut differences, &rules, &key, [b"{}", b"null"]);
    }
    for key in ["/app/a", "plain", "/line\nbreak"] {
        add(&mut differences, &rules, key, [b"1", b"2"]);
    }
    add(&mut differences, &rules, "/registry/namespaces/new", [b"null", b"{}"]);
    assert!(!differences.needs_revert());
    add(&mut differences, &rules, "/registry/secrets/a/x", [b"{}", b"null"]);
    assert!(differences.needs_revert());

    let mut commands = Vec::new();
    for UndeleteGroup { namespace, names, replaces } in differences.undelete_groups() {
        commands.push(format!("{}:{}:{replaces}", namespace.unwrap_or_default(), names.join(" ")));
    }
    let expected = [
        "a:namespace/a persistentvolumeclaim/x:false",
        "b:persistentvolumeclaim/x:false",
        ":/app/a:true",
        ":plain:true",
    ];
    assert_eq!(commands, expected);
}

#[test]
fn credentials_are_shown_only_if_the_object_is_named() {
    let pem =
        |text: &str| format!("-----BEGIN PRIVATE KEY-----\n{text}\n-----END PRIVATE KEY-----");
    type Case<'a> = (&'a str, &'a dyn Fn(&str) -> Value);
    let cases: [Case<'_>; 13] = [
        ("sh.helm.release.v1.shop.v1", &|it| json!({"release": it})),
        ("b", &|it| json!({"objects": [{"kind": "Secret", "data": {"a": it}}]})),
        ("b", &|it| json!({"manifest": format!("kind: Secret\ndata: {{a: {it}}}")})),
        ("b", &|it| json!({"tls": pem(it)})),
        ("b", &|it| json!({"#17": [it]})),
        ("b", &|it| json!({"adminPassword": it})),
        ("b", &|it| json!({"DB_PASS": it})),
        ("b", &|it| json!({"credentials": {"user": it}})),
        ("b", &|it| json!({"env": [{"name": "API_TOKEN", "value": it}]})),
        ("b", &|it| json!({"args": ["serve", format!("--api-key={it}")]})),
        ("b", &|it| json!({"args": ["--password", it]})),
        ("b", &|it| json!({"url": format!("postgres://app:{it}@db/shop")})),
        ("b", &|it| json!({"app.ini": format!("port = 1\nsecret_key = {it}\n")})),
    ];
    for (name, data) in cases {
        let path = format!("configmaps/a/{name}");
        let [old, new] = ["hunter2", "hunter3"].map(|text| json!({"data": data(text)}));
        let as_item = |object: &Value| json!({"list": [object]});
        for [before, after] in
            [[&old, &new], [&json!({}), &new], [&json!({"list": []}), &as_item(&new)]]
        {
            let listed = describe(&rules(named("cm")), &path, before, after);
            assert!(listed.starts_with("Changed ") && !listed.contains("hunter"), "{listed}");
            let by_name = describe(&rules(named(&format!("cm/{name}"))), &path, before, after);
            assert!(by_name.contains("hunter3"), "{by_name}");
        }
    }

    let harmless = |it: &str| {
        let image = format!("token-api:{it}");
        json!({"secret": {"secretName": it}, "key": it, "image": image})
    };
    let found =
        describe(&rules(named("cm")), "configmaps/a/b", &harmless("x"), &harmless("visible"));
    assert_eq!(found.matches("visible").count(), 3, "{found}");
}

#[test]
fn every_change_in_a_long_value_is_shown() {
    let numbers = |first: &str, last: &str| {
        let middle = (0..9000).map(|number| number.to_string());
        Vec::from_iter([first.to_owned()].into_iter().chain(middle).chain([last.to_owned()]))
    };
    let [old, new] = [numbers("one", "two"), numbers("uno", "dos")];
    for [before, after] in [
        [json!(old.join("\n")), json!(new.join("\n"))],
        [json!(old.join(",")), json!(new.join(","))],
        [json!(format!("a\n{}", old.join(" "))), json!(format!("a\n{}", new.join(" ")))],
        [json!(old), json!(new)],
    ] {
        let contents = [before, after].map(|value| Content::Object(json!({"file": value})));
        let (fields, _) = fields::compare(&contents, fields::Visibility::All);
        let text = fields[0].lines.join("\n");
        let has_all = ["one", "uno", "two", "dos"].iter().all(|word| text.contains(word));
        assert!(has_all && text.len() < 300, "{text}");
    }
}

#[test]
fn plain_key_has_no_status_to_omit() {
    let exact = Selector { keys: vec!["/app/a".into()], ..Selector::default() };
    let [old, new] = [1, 0].map(|status| json!({"kind": "route", "status": status}).to_string());
    let found = describe_bytes(&rules(exact), "/app/a", [old.as_bytes(), new.as_bytes()]);
    assert_eq!(found, "Changed status:1>0");
}

#[test]
fn values_that_end_with_their_crc_differ() {
    let [old, new] = ["balance=100", "balance=0"]
        .map(|text| [text.as_bytes(), &crc32c::crc32c(text.as_bytes()).to_le_bytes()].concat());
    assert_eq!(crc32c::crc32c(&old), crc32c::crc32c(&new));
    assert_eq!(describe_bytes(&rules(DiffRules::all_keys()), "/app/a", [&old, &new]), "Changed");
}

#[test]
fn list_is_bounded_and_counts_stay_exact() {
    let rules = DiffRules { detail: Detail::Names, ..rules(DiffRules::all_keys()) };
    let mut differences = Differences::default();
    for number in (0..MAX_PREVIEWED_OBJECTS + 5).rev() {
        add(&mut differences, &rules, &format!("/{number:0100}"), [b"1", b"null"]);
    }
    assert_eq!(differences.omitted.over_limit, 5);
    assert_eq!(differences.objects()[0].name, format!("/{:0100}", 0));
    assert_eq!(differences.undelete_groups().len(), 2);
    assert_eq!(differences.shown_kinds.into_vec()[0].come_back, MAX_PREVIEWED_OBJECTS as u64 + 5);
}
