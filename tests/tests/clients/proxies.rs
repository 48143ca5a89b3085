//! The CLI and readers behind tinyproxy, and behind nginx with the distribution's OpenSSL.

use tests::{
    clients::{Daemon, create_certificate},
    process::{FleetOptions, Ports},
    support::remote::Fixture,
};

async fn start_fixture() -> Fixture {
    let fixture = Fixture::start(1, FleetOptions::default()).await;
    fixture.issue_token("shop").await;
    fixture.write("operator", &fixture.fleet.credentials().1);
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_use_an_http_proxy_only_when_asked() {
    let fixture = start_fixture().await;
    let mut ports = Ports::default();
    let address = ports.claim().unwrap();
    let config = format!("Listen 127.0.0.1\nPort {}\nBasicAuth job letmein\nLogLevel Connect\n", address.port());
    let proxy = Daemon::start_proxy("tinyproxy", &["-d"], &config, address, fixture.fleet.dir()).await;
    let count_tunnels = |node| proxy.read_log().matches(&format!("CONNECT {}", fixture.fleet.address(node))).count();

    let url = format!("http://job:letmein@{address}");
    let get = format!("cinnabar get shop DB --raw --edge {} --ca ~/ca.pem --token-file ~/token", fixture.url("edge-1"));
    fixture.run(0, &[("HTTPS_PROXY", &url), ("no_proxy", "")], &get).await;
    assert_eq!(count_tunnels("edge-1"), 0);
    assert_eq!(fixture.run(0, &[("CINNABAR_PROXY", &url)], &get).await.stdout, "one");
    assert_eq!(count_tunnels("edge-1"), 1);

    let wrong = fixture.run(0, &[], &format!("! {get} --timeout 4s --proxy http://job:s3cret@{address}")).await.stderr;
    assert!(wrong.contains("through the proxy") && !wrong.contains("s3cret"), "{wrong}");

    // A context remembers its proxy, for control nodes and for edges.
    let control = fixture.fleet.address("control-1");
    fixture
        .run(0, &[], &format!("cinnabar context add far --control {control} --ca ~/ca.pem --proxy {url} <~/operator"))
        .await;
    let before = [count_tunnels("control-1"), count_tunnels("edge-1")];
    fixture.run(0, &[], &format!("cinnabar whoami && {get} && cinnabar whoami --proxy none")).await;
    assert_eq!([count_tunnels("control-1"), count_tunnels("edge-1")], before.map(|count| count + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_work_behind_nginx_also_after_a_ca_rotation() {
    let fixture = start_fixture().await;
    let [cert, key] = create_certificate(fixture.fleet.dir());
    let mut ports = Ports::default();
    let [control, edge] = [ports.claim().unwrap(), ports.claim().unwrap()];

    let site = |front, node| {
        let back = fixture.fleet.address(node);
        format!("server {{ listen {front} ssl http2; location / {{ grpc_pass grpcs://{back}; }} }}")
    };
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} ssl_certificate {cert}; \
         ssl_certificate_key {key}; ssl_protocols TLSv1.3; grpc_ssl_protocols TLSv1.3; {} {} }}",
        site(control, "control-1"),
        site(edge, "edge-1")
    );
    let _nginx = Daemon::start_proxy("nginx", &["-p", ".", "-e", "stderr"], &config, edge, fixture.fleet.dir()).await;

    let get =
        format!("cinnabar get shop DB --raw --edge https://localhost:{} --ca {cert} --token-file ~/token", edge.port());
    assert_eq!(fixture.run(0, &[], &get).await.stdout, "one");

    // Remove the node's own address from the context, so that only nginx is left.
    let script = format!(
        "set -e; cinnabar context add nginx --control localhost:{0} --ca {cert} <~/operator
         cinnabar cluster ca rotate --yes
         sed -i /^members/d ~/own.toml
         cinnabar whoami
         cinnabar context add public --control localhost:{0} --ca {cert} --no-token
         cinnabar -c public cluster ca export | cmp - <(cinnabar cluster ca export)",
        control.port()
    );
    fixture.run(0, &[], &script).await;
}
