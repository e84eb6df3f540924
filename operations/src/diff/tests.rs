//! Tables of the differences that two stored values yield.

use etcdr_restore_engine::kubernetes::{ObjectName, Selector};
use etcdr_schemas::Revision;
use serde_json::{Value, json};

use super::*;
use crate::support::at_rest::EncryptionConfig;

fn rules(selector: Selector) -> DiffRules {
    DiffRules { selector, all_kinds: false, detail: Detail::Fields, encryption: Vec::new() }
}

fn named(object: &str) -> Selector {
    let objects = vec![ObjectName::parse(object).unwrap()];
    Selector { objects, namespace: Some("a".into()), ..Selector::default() }
}

fn add(differences: &mut Differences, rules: &DiffRules, key: &str, values: [&[u8]; 2]) {
    let [before, after] = values.map(|value| {
        let (key, checksum) = (key.into(), crc32c::crc32c(value));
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
            "s[0].name:'b'>'c' s[1].name:'c'>'b'",
        ),
        (json!([{"v": 1}, {"v": 2}]), json!([{"v": 1}]), "s[1]:{'v':2}>"),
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
fn revert_has_one_command_for_each_namespace_and_deletes_nothing() {
    let rules = rules(DiffRules::all_keys());
    let mut differences = Differences::default();
    let deleted = ["secrets/b/x", "services/specs/a/x", "namespaces/a", "a.io/mice/a/x"];
    for key in deleted.map(|path| format!("/registry/{path}")) {
        add(&mut differences, &rules, &key, [b"{}", b"null"]);
    }
    for key in ["/app/a", "plain", "/line\nbreak"] {
        add(&mut differences, &rules, key, [b"1", b"2"]);
    }
    add(&mut differences, &rules, "/registry/secrets/a/new", [b"null", b"{}"]);

    let mut commands = Vec::new();
    for RevertGroup { namespace, names } in differences.revert_groups() {
        commands.push(format!("{}:{}", namespace.unwrap_or_default(), names.join(" ")));
    }
    assert_eq!(
        commands,
        ["a:namespace/a mice.a.io/x service/x", "b:secret/x", ":/app/a", ":plain"]
    );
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
    assert_eq!(differences.revert_groups().len(), 2);
    assert_eq!(differences.shown_kinds.into_vec()[0].come_back, MAX_PREVIEWED_OBJECTS as u64 + 5);
}
