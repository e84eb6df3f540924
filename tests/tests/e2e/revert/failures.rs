//! Each failure of a revert has a clear result and a way forward, and leaks nothing.

use std::path::Path;

use serde_json::json;

use super::{Kubernetes, next_command, outcomes};

/// Edits two ConfigMaps, of which Flux tracks `a`, and returns the printed command.
fn make_mistake(kubernetes: &mut Kubernetes) -> String {
    kubernetes.sh("for name in a b; do
            kubectl create configmap $name --from-literal x=good --from-literal y=good
        done
        kubectl label cm/a kustomize.toolkit.fluxcd.io/{name=apps,namespace=flux}");
    kubernetes.start_agent();
    kubernetes.sh("kubectl patch cm/a cm/b -p 'data: {x: bad, \"y\": bad}'");
    kubernetes.newest_command()
}

#[test]
#[ignore = "long: starts two API servers"]
fn wrong_context_permission_or_credentials_write_nothing() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let command = format!("{} --yes", make_mistake(&mut kubernetes));
    let bad = kubernetes.dump("cm");

    let mut other = Kubernetes::start().unwrap();
    make_mistake(&mut other);
    let config = other.backup.path(".kube/config");
    kubernetes
        .try_sh(&format!("{command} --kubeconfig {config}"))
        .assert_code(21)
        .assert_stderr("--context");
    assert_eq!(other.dump("cm"), bad);
    kubernetes.try_sh(&format!("{command} --context missing")).assert_code(64);

    let as_viewer = format!("{command} --context viewer");
    kubernetes.try_sh(&as_viewer).assert_code(21).assert_stderr("forbidden");
    kubernetes.sh("kubectl create role view --verb get --resource configmaps,namespaces
        kubectl create rolebinding view --role view --user viewer");
    kubernetes.wait_for("kubectl --context viewer get cm/a");
    let refused = kubernetes.report(&as_viewer, 21);
    assert_eq!(outcomes(&refused), json!({"a": "refused", "b": "refused"}));

    for plugin in ["echo s3cr3t; echo s3cr3t >&2; exit 1", "echo \"{token: s3cr3t\""] {
        kubernetes.sh(&format!(
            "printf '#!/bin/sh\\n%s' '{plugin}' >plugin; chmod +x plugin
            kubectl config set-credentials plugin --exec-command $PWD/plugin \
                --exec-api-version client.authentication.k8s.io/v1beta1
            kubectl config set-context plugin --cluster a --user plugin"
        ));
        let failed = kubernetes.try_sh(&format!("{command} --context plugin")).assert_code(12);
        assert!(!format!("{failed:?}").contains("s3cr3t"), "{failed:?}");
    }
    kubernetes.sh("echo '{users: [token: s3cr3t' >broken");
    let failed = kubernetes.try_sh(&format!("{command} --kubeconfig broken")).assert_code(64);
    assert!(!format!("{failed:?}").contains("s3cr3t"), "{failed:?}");
    assert_eq!(kubernetes.dump("cm"), bad);
}

#[test]
#[ignore = "long: starts an API server"]
fn conflict_stops_all_writes_unless_it_is_skipped() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let command = make_mistake(&mut kubernetes);
    kubernetes.sh("kubectl patch cm/b -p 'data: {x: later}'");
    let before = kubernetes.dump("cm");

    let refusal = kubernetes.report(&format!("{command} --yes"), 21);
    assert_eq!(refusal["objects"][1]["conflicts"], json!(["data.x"]));
    assert_eq!(kubernetes.dump("cm"), before);
    kubernetes.follow(next_command(&refusal, "--partial"), 3);
    assert_eq!(kubernetes.get("cm/a cm/b", ".items[*].data.x"), "good later");
    assert_eq!(kubernetes.get("cm/a cm/b", ".items[*].data.y"), "good good");
}

#[test]
#[ignore = "long: starts an API server"]
fn controller_that_puts_the_change_back_is_named() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let command = make_mistake(&mut kubernetes);
    let kubectl = kubernetes.server.bin.join("kubectl").display().to_string();
    let reconcile = format!(
        "until [ \"$({kubectl} get cm/a -o 'jsonpath={{.data.x}}')\" = good ]; do sleep 0.2; done
        {kubectl} patch cm/a -p 'data: {{x: bad}}' --field-manager kustomize-controller"
    );
    kubernetes.spawn(Path::new("bash"), &["-c", &reconcile]);

    let report = kubernetes.report(&format!("{command} --yes --watch 15s"), 1);
    assert_eq!(outcomes(&report), json!({"a": "undone", "b": "written"}));
    assert!(report["objects"][0]["reason"].as_str().unwrap().contains("kustomize-controller"));
    assert_eq!(next_command(&report, "flux"), "flux suspend kustomization apps -n flux");
    kubernetes.follow(next_command(&report, "etcdr"), 0);
    assert_eq!(kubernetes.get("cm/a", ".data.x"), "good");
}

#[test]
#[ignore = "long: starts an API server"]
fn interrupted_run_is_finished_by_the_next() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let apply = |value: &str| {
        format!(
            "for n in $(seq 200); do echo \"---
{{apiVersion: v1, kind: ConfigMap, metadata: {{name: c$n}}, data: {{x: {value}}}}}\"
            done | kubectl apply --server-side -f -"
        )
    };
    kubernetes.sh(&apply("good"));
    let good = kubernetes.dump("cm");
    kubernetes.start_agent();
    kubernetes.sh(&apply("bad"));
    let command = kubernetes.newest_command();

    let words = format!("{command} --yes --watch 1h");
    let mut run = kubernetes.backup.spawn(&words.split(' ').skip(1).collect::<Vec<_>>());
    let revision = kubernetes.cluster.revision();
    while kubernetes.cluster.revision() < revision + 8 {
        assert!(run.is_running(), "{}", run.log());
    }
    run.signal("INT");
    assert_eq!(run.wait(), 130, "{}", run.log());
    // This is what a run leaves if it stops between its two requests for an object.
    kubernetes.sh("kubectl patch cm/c1 -p 'data: {x: other}'
        kubectl patch cm/c1 -p 'data: {x: good}' --field-manager etcdr");

    kubernetes.follow(&command, 0);
    assert_eq!(kubernetes.dump("cm"), good);
    kubernetes.sh(&apply("next"));
}
