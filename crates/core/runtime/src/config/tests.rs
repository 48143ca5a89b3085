use std::collections::BTreeSet;

use super::*;

const CONTROL: &str = include_str!("../../../../../deploy/control.toml");
const EDGE: &str = include_str!("../../../../../deploy/edge.toml");
const WORKERS: &str = include_str!("../../../../../deploy/workers.toml");

fn parsed<C: Checks>(text: &str) -> Result<C, String> {
    parse(Path::new("x.toml"), text).map_err(|error| error.to_string())
}

/// Uncomments a sample's optional settings: the lines that start with `#` and no space. The sample's single
/// `[[keeper]]` mixes the settings of all keeper kinds, so it is split into one keeper per kind.
fn uncommented(sample: &str) -> String {
    let mut text = String::new();
    let mut keepers = String::new();
    let mut section = "";

    for line in sample.lines() {
        let line = line.strip_prefix('#').filter(|key| !key.is_empty() && !key.starts_with(' ')).unwrap_or(line);
        if line.starts_with('[') {
            section = line;
        }
        match [("path =", "file"), ("command =", "command")].into_iter().find(|(key, _)| line.starts_with(key)) {
            Some((_, kind)) if section == "[[keeper]]" => {
                keepers += &format!("[[keeper]]\nname = '{kind}'\nkind = '{kind}'\n{line}\n")
            }
            _ => text += &format!("{line}\n"),
        }
    }
    text + &keepers
}

/// Collects all keys of a document, with the names of their tables. Keys in a list of tables are collected once.
fn collect_keys(value: &toml::Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        toml::Value::Table(table) => {
            for (key, value) in table {
                collect_keys(value, &format!("{path}.{key}"), found);
            }
        }
        toml::Value::Array(list) if list.iter().any(toml::Value::is_table) => {
            for value in list {
                collect_keys(value, path, found);
            }
        }
        _ => {
            found.insert(path.to_owned());
        }
    }
}

fn keys_of(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    collect_keys(&toml::from_str(text).unwrap(), "", &mut found);
    found
}

/// Uncomments a sample, except for the keys that exclude others.
fn without_conflicts(sample: &str) -> String {
    let conflicts = |line: &&str| ["uid = ", "created = ", "uploaded_only = "].iter().any(|key| line.starts_with(key));
    uncommented(sample).lines().filter(|line| !conflicts(line)).map(|line| format!("{line}\n")).collect()
}

#[test]
fn control_sample_matches_defaults_and_lists_every_key() {
    assert_eq!(parsed::<ControlConfig>(CONTROL).unwrap(), ControlConfig::default());
    // `[join]` also lists the pod token settings, which a control node rejects.
    assert!(parsed::<ControlConfig>(&uncommented(CONTROL)).unwrap_err().contains("is only for edges"));

    let full: ControlConfig = toml::from_str(&uncommented(CONTROL)).unwrap();
    assert!(full.node.cluster.is_some());
    assert_eq!(keys_of(&uncommented(CONTROL)), keys_of(&render(&full).unwrap()));
}

#[test]
fn edge_sample_matches_defaults_and_lists_every_key() {
    assert_eq!(parsed::<EdgeConfig>(EDGE).unwrap(), EdgeConfig::default());
    assert!(parsed::<EdgeConfig>(&uncommented(EDGE)).unwrap_err().contains("either `user` or `uid`"));
    parsed::<EdgeConfig>(&without_conflicts(EDGE)).unwrap();

    let full: EdgeConfig = toml::from_str(&uncommented(EDGE)).unwrap();
    assert!(full.node.cluster.is_some());
    assert_eq!(full.peer[0].consumers.len(), 2);
    assert_eq!(keys_of(&uncommented(EDGE)), keys_of(&render(&full).unwrap()));
}

#[test]
fn workers_sample_matches_defaults_and_lists_every_key() {
    assert_eq!(parsed::<WorkersConfig>(WORKERS).unwrap(), WorkersConfig::default());

    let full: WorkersConfig = parsed(&uncommented(WORKERS)).unwrap();
    assert!(full.workerd.proxy.is_some());
    assert_eq!(keys_of(&uncommented(WORKERS)), keys_of(&render(&full).unwrap()));
}

#[test]
fn workers_config_rejects_invalid_network_host_or_route() {
    let network = |text: &str| parsed::<WorkersConfig>(&format!("[workerd]\nnetwork = [\"public\", \"{text}\"]\n"));
    for right in ["private", "local", "10.0.0.0/8", "fd00::/64"] {
        network(right).unwrap();
    }
    for wrong in ["publik", "10.0.0.1", "10.0.0.0/33", "example.com/8"] {
        assert!(network(wrong).unwrap_err().contains("workerd.network"), "{wrong}");
    }

    for hosts in [r#""example.com/*""#, r#""a.example", "A.example.""#] {
        let text = format!("[[account]]\nid = \"{}\"\nhosts = [{hosts}]\n", "0".repeat(32));
        assert!(parsed::<WorkersConfig>(&text).unwrap_err().contains("account.hosts"), "{hosts}");
    }

    assert!(
        parsed::<WorkersConfig>("[[route]]\npattern = \"a.*.com\"\nworker = \"a\"\n")
            .unwrap_err()
            .contains("route.pattern")
    );
}

#[test]
fn rendered_config_round_trips() {
    let mut edge: EdgeConfig = parsed(&without_conflicts(EDGE)).unwrap();
    edge.limits.index_bytes_max = ByteSize::from_bytes(3 << 29);
    assert_eq!(parsed::<EdgeConfig>(&render(&edge).unwrap()).unwrap(), edge);

    let mut control = ControlConfig::default();
    control.cluster.edge_offline_max = "never".parse().unwrap();
    let text = render(&control).unwrap();
    assert!(text.contains("edge_offline_max = \"never\""), "{text}");
    assert_eq!(parsed::<ControlConfig>(&text).unwrap(), control);
}

#[test]
fn unused_key_in_the_sample_of_0_4_0_loads_and_is_not_shown() {
    let edge: EdgeConfig = parsed("[limits]\ntable_cache_bytes = \"1MiB\"\n").unwrap();
    assert_eq!(render(&edge).unwrap(), render(&EdgeConfig::default()).unwrap());
}

#[test]
fn empty_config_equals_defaults() {
    assert_eq!(parsed::<ControlConfig>("").unwrap(), ControlConfig::default());
    assert_eq!(parsed::<EdgeConfig>("").unwrap(), EdgeConfig::default());

    let elsewhere: EdgeConfig = parsed("[listen.unix]\npath = \"/tmp/e.sock\"\n").unwrap();
    assert_eq!(elsewhere.listen.unix.mode, EdgeConfig::default().listen.unix.mode);
}

#[test]
fn configuring_relays_removes_the_default_control_endpoint() {
    let upstreams = |more: &str| {
        parsed::<EdgeConfig>(&format!("[control]\nrelays = [\"r:1\"]\n{more}")).unwrap().control.upstreams().len()
    };
    assert_eq!([upstreams(""), upstreams("endpoints = [\"127.0.0.1:7400\"]")], [1, 2]);
}

#[test]
fn relay_forwards_only_the_calls_of_nodes_by_default() {
    assert!(parsed::<EdgeConfig>("[relay]\nlisten = \"127.0.0.1:7600\"").unwrap().relay.unwrap().nodes_only);
}

#[test]
fn relative_identity_paths_resolve_against_data_dir() {
    let text = "[node]\nname = \"e\"\ndata_dir = \"/data\"\n[tls]\nkey = \"own/x.key\"\nca = \"/etc/ca.pem\"\n";
    let edge: EdgeConfig = parsed(text).unwrap();
    let paths = [&edge.tls.cert, &edge.tls.key, &edge.tls.ca, &edge.keys.node, &edge.keys.signers]
        .map(|path| path.to_str().unwrap());
    assert_eq!(
        paths,
        [
            "/data/identity/node.pem",
            "/data/own/x.key",
            "/etc/ca.pem",
            "/data/identity/envelope.key",
            "/data/identity/signers"
        ]
    );

    let relative: ControlConfig = parsed("[node]\nname = \"c\"\ndata_dir = \"data\"\n").unwrap();
    assert!(relative.keys.signing.is_absolute() && relative.keys.signing.ends_with("data/identity/signing.key"));
    assert_eq!(parsed::<ControlConfig>(&render(&relative).unwrap()).unwrap(), relative);
}

#[test]
fn parse_error_reports_line_column_and_key() {
    let cases = [
        (
            "[limits]\nwindow_byte = \"1MiB\"\n",
            "x.toml:2:1: limits.window_byte: unknown field `window_byte`, expected one of",
        ),
        ("\n\n[logs]\n", "x.toml:3:2: unknown field `logs`"),
        ("[limits]\n  window_bytes = \"64MB\"\n", "x.toml:2:18: limits.window_bytes: \"64MB\" is not a size such as"),
        (
            "[limits]\nwindow_bytes = 64\n",
            "x.toml:2:16: limits.window_bytes: is a number, but must be a string in quotes",
        ),
        ("[cluster]\nlease = \"soon\"\n", "x.toml:2:9: cluster.lease: \"soon\" is not a duration such as"),
        ("[listen]\ngrpc = \"localhost\"\n", "x.toml:2:8: listen.grpc: "),
        (
            "[node]\nid = 1\nname = \"Control 1\"\ndata_dir = \"d\"\n",
            "x.toml:3:8: node.name: a node name has 'C' at position 1",
        ),
        ("[node]\nid = -1\nname = \"c\"\ndata_dir = \"d\"\n", "x.toml:2:6: node.id: is out of range"),
        (
            "[node]\nname = \"c\"\ndata_dir = 7\n",
            "x.toml:3:12: node.data_dir: is a number, but must be a string in quotes",
        ),
        ("[node]\nid = 1\nname = \"c\"\n", "x.toml:1:1: `data_dir` is missing in this section"),
        (
            "[log]\nformat = \"xml\"\n",
            "x.toml:2:10: log.format: `xml` is not a valid value, expected `json` or `pretty`",
        ),
        ("[log\n", "x.toml:1:5: "),
        (
            "[log]\nfilter =\u{a0}\"info\"\n",
            "x.toml:2:9: log.filter: missing opening quote, expected `\"`. This line contains the invisible \
             character \\u{a0}",
        ),
        ("[node]\nid = 1\nid = 2\n", "x.toml:3:1: node.id: duplicate key"),
        ("[log]\n[limits]\n[log]\n", "x.toml:3:2: there is already a section [log] above"),
    ];

    for (text, expected) in cases {
        let error = parsed::<ControlConfig>(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}

#[test]
fn validation_error_reports_line_and_key() {
    let control = [
        ("[cluster]\nedge_offline_max = \"30s\"", "x.toml:2: cluster.edge_offline_max: is shorter than cluster.lease"),
        ("[cluster]\nlease = \"1s\"", "x.toml:2: cluster.lease: is 1000, must be 3000 to 86400000 milliseconds"),
        ("[listen]\nhealth = \"127.0.0.1:7400\"", "x.toml:2: listen.health: conflicts with listen.grpc"),
        ("[limits]\nwindow_bytes = \"1MiB\"", "x.toml:2: limits.window_bytes: is 1MiB, must be 16MiB to 1TiB"),
        ("[limits]\nproposals_queued_max = 0", "x.toml:2: limits.proposals_queued_max: is 0, must be 1 to 1048576"),
        ("[connections]\nconnections_max = 0", "x.toml:2: connections.connections_max: is 0"),
        ("[lookups]\ngrpc = \"127.0.0.1:7401\"", "x.toml:2: lookups.grpc: conflicts with listen.grpc or listen.health"),
        (
            "[[peer]]\nuid = 5\naccount = \"00112233445566778899aabbccddeeff\"\nconsumers = [\"*\"]",
            "x.toml:1: peer: has rules, but no socket is configured",
        ),
        (
            "[lookups]\nreads_every = \"0s\"",
            "x.toml:2: lookups.reads_every: is 0, must be 100 to 2592000000 milliseconds",
        ),
        ("[listen]\ngrpc = \"0.0.0.0:7400\"", "x.toml:1: listen.advertise: is required"),
        (
            "[certificates]\nlifetime = \"1ms\"",
            "x.toml:2: certificates.lifetime: is 1, must be 1000 to 31536000000 milliseconds",
        ),
        ("[certificates]\nnames = [\"a b\"]", "x.toml:2: certificates.names: contains \"a b\""),
        (
            "[certificates]\nnames = [\"control_1\", \"https://a\"]",
            "x.toml:2: certificates.names: contains \"https://a\"",
        ),
        ("[shutdown]\ndeadline = \"0s\"", "x.toml:2: shutdown.deadline: is 0"),
        ("[node]\nname = \"c\"\ndata_dir = \"\"", "x.toml:3: node.data_dir: is empty"),
        ("[log]\nfilter = \"info,feed=loud\"", "x.toml:2: log.filter: "),
    ];
    for (text, expected) in control {
        let error = parsed::<ControlConfig>(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }

    let edge = [
        ("[control]\nendpoints = []", "x.toml:2: control.endpoints: is empty"),
        (
            "[control]\nrelays = [\"a:1\"]\nendpoints = [\"a:1\"]",
            "x.toml:2: control.relays: contains a:1, which is repeated",
        ),
        (
            "[listen]\nvault = '127.0.0.1:8200'\n[relay]\nlisten = '127.0.0.1:8200'",
            "x.toml:2: listen.vault: needs a port other",
        ),
        ("[relay]\nlisten = \"127.0.0.1:7500\"", "x.toml:2: relay.listen: conflicts with listen.grpc"),
        ("[control]\nreconnect_min = \"1m\"", "x.toml:1: control.reconnect_max: is shorter"),
        (
            "[control]\nreads_every = \"1ms\"",
            "x.toml:2: control.reads_every: is 1, must be 100 to 2592000000 milliseconds",
        ),
        ("[limits]\nlog_bytes_max = \"1MiB\"", "x.toml:2: limits.log_bytes_max: is smaller"),
        (
            "[[peer]]\nuid = 5\naccount = \"00112233445566778899aabbccddeeff\"\nconsumers = []",
            "x.toml:4: peer.consumers: is empty for uid 5",
        ),
        (
            "[[unit]]\nname = \"a.service\"\naccount = \"00112233445566778899aabbccddeeff\"\nconsumer = \"*\"",
            "x.toml:4: unit.consumer: is * for a.service; specify a single consumer",
        ),
    ];
    let long = format!("[listen.unix]\npath = \"/run/{}\"", "x".repeat(99));
    for (text, expected) in edge.into_iter().chain([(long.as_str(), "x.toml:2: listen.unix.path: has 104 bytes")]) {
        let error = parsed::<EdgeConfig>(text).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}

#[test]
fn multiple_parse_errors_are_reported_together() {
    let text = "[node]\nname = \"e\"\ndata_dir = \"x\"\n[control]\nendpoints = \"127.0.0.1:7400\"\n[logs]\nx = 1\n\
         [listen]\ngrpc = \"localhost:7500\"\nhaelth = [\n  1,\n]\n[limits]\nwatches_max = \"7\"\n[peer]\nuid = \
         1\n";
    let error = parsed::<EdgeConfig>(text).unwrap_err();
    assert!(error.starts_with("the configuration x.toml has 6 errors:\n"), "{error}");

    for part in [
        "x.toml:5:13: control.endpoints: is a string, but must be a list",
        "x.toml:6:2: unknown field `logs`",
        "x.toml:9:8: listen.grpc: is not an address: use IP:PORT",
        "x.toml:10:1: listen.haelth: unknown field",
        "x.toml:14:15: limits.watches_max: is a string, but must be a whole number",
        "x.toml:15:1: this section may appear several times, so its name needs two brackets: [[peer]]",
    ] {
        assert!(error.contains(part), "{part}: {error}");
    }

    let peer = "[node]\nname = \"e\"\ndata_dir = \"x\"\n[peer]\nuid = 1\n";
    assert!(parsed::<EdgeConfig>(peer).unwrap_err().contains("[[peer]]"));

    let rule = "[[peer]]\nuid = \"shop\"\naccount = \"00112233445566778899aabbccddeeff\"\nconsumers = [\"*\"]\n";
    let error = parsed::<EdgeConfig>(rule).unwrap_err();
    assert_eq!(error, "x.toml:2:7: peer.uid: is a string, but must be a whole number without quotes");
}

#[test]
fn config_without_node_section_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("edge.toml");
    for text in ["", "[log]\nfilter = \"info\"\n"] {
        std::fs::write(&path, text).unwrap();
        assert!(load::<EdgeConfig>(&path).unwrap_err().to_string().contains("node: is missing"));
        assert!(load::<ControlConfig>(&path).is_err());
    }

    std::fs::write(&path, b"[node]\nname = \"e\" # \xe4\ndata_dir = \"x\"\n").unwrap();
    assert!(load::<EdgeConfig>(&path).unwrap_err().to_string().contains("edge.toml:2:1: this line is not UTF-8"));
}

#[test]
fn missing_config_error_includes_path_and_hint() {
    let error = load::<EdgeConfig>(Path::new("nowhere/edge.toml")).unwrap_err().to_string();
    assert_eq!(error, "cannot read the configuration nowhere/edge.toml; specify another file with --config");
}

#[test]
fn new_control_node_inherits_only_a_cluster_wide_dashboard_url() {
    for (advertise, url, is_shared) in [
        ("c1.example", "c1.example:7443", false),
        ("[fd00::1]", "[fd00::1]", false),
        ("c1.example", "ui.example", true),
    ] {
        let text = format!(
            "[listen]\nadvertise = '{advertise}:7400'\n[dashboard]\nlisten = '127.0.0.1:7443'\nurl = 'https://{url}'"
        );
        assert_eq!(parsed::<ControlConfig>(&text).unwrap().render_shared_settings().contains(url), is_shared, "{url}");
    }
}

#[test]
fn backups_section_is_shared_under_its_former_name_and_cannot_have_both() {
    let config = parsed::<ControlConfig>("[snapshots]\nkeep = 5\n").unwrap();
    assert_eq!(config.render_shared_settings().trim(), "[snapshots]\nkeep = 5");

    let error = parsed::<ControlConfig>("[backups]\nkeep = 5\n[snapshots]\nkeep = 6\n").unwrap_err();
    assert!(
        error.ends_with("3:1: [snapshots] is the former name of [backups]: keep only one of the two sections"),
        "{error}"
    );
}
