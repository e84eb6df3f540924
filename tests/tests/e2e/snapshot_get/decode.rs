//! `snapshot get --decode`. The `tests/kube/undelete-remote` test passes its output to kubectl.

use etcdr_tests::backup::BackupFixture;

use crate::one_member_cluster;

#[test]
fn decodable_objects_are_printed_as_yaml_and_others_point_to_open() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let values: [(&str, &[u8]); 4] = [
        (
            "configmaps",
            b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x09\x12\x07\x0a\x01k\x12\x02no",
        ),
        ("pods", b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x08\x12\x06\x20\0\xf8\x07\x81\x01"),
        ("routes", b"k8s\0\x0a\x0b\x0a\x02v1\x12\x05Route\x12\0"),
        ("secrets", b"k8s:enc:aescbc:v1:key1:0123456789abcdef0123456789abcdef"),
    ];
    for (kind, value) in values {
        cluster.ctl_with_stdin(&["put", &format!("/registry/{kind}/shop/a")], value);
    }
    backup.save();

    let decode =
        |object| backup.run(&["snapshot", "get", "latest", object, "-n", "shop", "--decode"]);
    let yaml = decode("cm/a").assert_ok().stdout_text();
    let mut lines: Vec<_> = yaml.lines().collect();
    lines.sort_unstable();
    let expected =
        "  k: \"no\"|  name: a|  namespace: shop|apiVersion: v1|data:|kind: ConfigMap|metadata:";
    assert_eq!(lines.join("|"), expected);

    // The pod has a pointer to zero, and field 127 of a later Kubernetes.
    let pod = decode("pod/a").assert_code(3).assert_stderr("spec.#127").stdout_text();
    assert!(pod.contains("terminationGracePeriodSeconds: 0") && !pod.contains('#'), "{pod}");

    decode("route/a").assert_code(2).assert_stderr("etcdr open");
    decode("secret/a").assert_code(12).assert_stderr("--encryption-config");
    assert_eq!(
        decode("cm,routes").assert_code(3).assert_stderr("routes/shop/a").stdout_text(),
        yaml
    );
}
