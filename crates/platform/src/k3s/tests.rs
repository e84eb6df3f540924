use etcdr_repository::FileContent;

use super::*;

const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
const VARIABLES: &str = "/etc/systemd/system/k3s.service.env";
const GENERATED: &str = "/var/lib/rancher/k3s/server/db/etcd/config";

/// Reads a server whose unit is laid out as the installer does it.
fn read(program: &str, flags: &str, files: &[(&str, &str)]) -> Result<Server, String> {
    let unit = format!(
        "[Service]\nEnvironmentFile=-{VARIABLES}\nExecStart=/opt/{program} \\\n    server \\\n\
         \t{flags} \\\n\n"
    );
    let to_file = |(path, text): (&str, &str)| {
        let content = FileContent::Bytes(text.into());
        HostFile { path: path.into(), mode: 0o600, uid: 0, gid: 0, content }
    };
    let unit = ("/etc/systemd/system/k3s.service", unit.as_str());
    let files: Vec<_> = files.iter().copied().chain([unit]).map(to_file).collect();
    let found = search::find_server(UnitSearch::default(), &UnitFiles::saved("E1", &files));
    found.map(Option::unwrap).map_err(|problem| problem.to_string())
}

#[test]
fn later_settings_win() {
    let layers = [
        (VARIABLES, "K3S_TOKEN='variable'"),
        (CONFIG, "token: file"),
        ("/etc/rancher/k3s/config.yaml.d/a.yml", "token: 123"),
        ("/etc/rancher/k3s/config.yaml.d/b.yaml", "token+: [b, c]"),
        ("/etc/rancher/k3s/config.yaml.d/c.bak", "token: ignored"),
        ("/etc/rancher/k3s/config.yaml.d/d.yaml", "# token: disabled\n"),
    ];
    let cases = [
        (1, "", "variable"),
        (2, "", "file"),
        (3, "", "123"),
        (6, "", "123,b,c"),
        (6, "'--cluster-init' '-t' '-flag'", "-flag"),
        (6, "--token=a=b", "a=b"),
        (6, "--config /other.yaml", "variable"),
    ];
    for (count, flags, expected) in cases {
        let server = read("k3s", flags, &layers[..count]).unwrap();
        assert_eq!(server.settings.get("token"), Some(expected), "{count} {flags}");
    }
}

#[test]
fn member_has_the_address_that_the_next_start_uses() {
    let cases = [
        ("", "listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379", "10.0.0.1"),
        ("", "advertise-client-urls: https://[fd00::1]:2379\nforce-new-cluster: true", "[fd00::1]"),
        ("-i 10.0.0.2,fd00::2", "advertise-client-urls: https://10.0.0.1:2379", "10.0.0.2"),
    ];
    for (flags, generated, address) in cases {
        let member = member(read("k3s", flags, &[(GENERATED, generated)]).unwrap());
        assert_eq!(member.peer_urls, format!("https://{address}:2380"));
        assert!(!member.forces_new_cluster() && member.name.starts_with("e1-"));
    }
}

#[test]
fn unusable_server_is_named_without_its_secrets() {
    let cases = [
        ("datastore-endpoint: postgres://a:s3cret@b", "external datastore"),
        ("disable-etcd: true", "disable-etcd"),
        ("token: [s3cret", "config.yaml is not a valid"),
    ];
    for (config, expected) in cases {
        let problem = read("k3s", "", &[(CONFIG, config)]).err().unwrap();
        assert!(problem.contains(expected) && !problem.contains("s3cret"), "{problem}");
    }
}

#[test]
fn commands_have_the_settings_of_the_unit_but_not_its_token() {
    let flags = "-s https://old:1 --token s3cret --disable a";
    let server = read("k3s", flags, &[(CONFIG, "data-dir: /d\nhttps-listen-port: 7")]).unwrap();
    let url = server.commands.join_url("https://[fd00::1]:2379");
    assert_eq!(
        first_start::command(&server, &url).arguments.join(" "),
        "server --disable a --server=https://[fd00::1]:7 --token-file=/d/server/token"
    );
    assert!(!format!("{:?}", member(server)).contains("s3cret"));

    let server = read("rke2", flags, &[(VARIABLES, "RKE2_DATA_DIR=/d")]).unwrap();
    let commands = member(server).profile.manual_commands.unwrap();
    assert_eq!(commands.reset(None), "/opt/rke2 server --cluster-reset --disable a --data-dir=/d");
    assert_eq!(commands.stop()[1], "RKE2_DATA_DIR=/d /opt/rke2-killall.sh");
    let settings = "'server: https://a:9345' 'token-file: /d/server/token'";
    assert!(commands.rejoin("https://a:2379").concat().contains(settings));
}
