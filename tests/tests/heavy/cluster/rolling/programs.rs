//! The last release's long-running programs keep working while the nodes are upgraded and the level is raised.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use tests::{
    process::{Fleet, FleetOptions, Ports, Server, until},
    support::apps::{AppCluster, EDGE},
};

use super::find_release;

fn start_released(cluster: &AppCluster, name: &str, words: &[&str]) -> Server {
    let log = cluster.dir.join(format!("{name}.out"));
    Server::start_with_prefix(&[], &find_release(), name, words, &[("PATH", "/usr/bin:/bin")], &log, None)
}

fn start_reader(cluster: &AppCluster, name: &str, line: &str, command: &[&str]) -> Server {
    let line = format!("{line} {}", cluster.as_reader("shop"));
    let words: Vec<_> = line.split_whitespace().chain(command.iter().copied()).collect();
    start_released(cluster, name, &words)
}

fn write_config(cluster: &AppCluster, name: &str, text: &str) -> String {
    let file = cluster.dir.join(format!("{name}.toml"));
    fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn start_render(cluster: &AppCluster) -> Server {
    let text = format!(
        "consumer = 'shop'\nedge = {:?}\ntoken_file = {:?}\nfolder = {:?}\n[[file]]\npath = 'db'\nsecret = 'DB'\n",
        cluster.fleet.socket(EDGE),
        cluster.token_file("shop"),
        cluster.dir.join("rendered"),
    );
    start_released(cluster, "render", &["render", &write_config(cluster, "render", &text), "--watch"])
}

async fn start_rotator(cluster: &AppCluster) -> Server {
    cluster.ok("rotator enable shop/ROTATED --every 30d --deadline 8d").await;
    let created = cluster.json(&format!("token create rotator --grant rotator@{}/shop", cluster.account)).await;
    let token_file = cluster.dir.join("rotator.token");
    runtime::write_secret_file(&token_file, created["token"].as_str().unwrap().as_bytes()).unwrap();
    fs::write(cluster.dir.join("ca.pem"), cluster.fleet.credentials().0).unwrap();

    let text = format!(
        "control = ['{}']\nca_file = 'ca.pem'\naccount = '{}'\n\
         [[rotate]]\nstore = 'shop'\nvalues = {{ ROTATED = '{{password}}' }}\nprefix = 'shop'\ncommand = []\n",
        cluster.fleet.address("control-1"),
        cluster.account,
    );
    start_released(cluster, "rotator", &["rotator", "run", "--config", &write_config(cluster, "rotator", &text)])
}

/// The edge's health listener stands in for the upstream.
async fn start_gateway(cluster: &AppCluster, listen: SocketAddr, health: SocketAddr) -> Server {
    cluster.ok("store create keys").await;
    cluster.expect(0, "sk-upstream", "secret create keys/main_openai_default --scope ai_gateway").await;
    cluster.ok("consumer create gateway/main").await;
    cluster.ok("consumer bind gateway/main --store keys").await;
    let created = cluster.json("consumer token create gateway/main --wait").await;
    let token_file = cluster.dir.join("gateway.token");
    runtime::write_secret_file(&token_file, created["token"].as_str().unwrap().as_bytes()).unwrap();

    let text = format!(
        "account = '{}'\nstore = 'keys'\nlisten = '{listen}'\nhealth = '{health}'\nedge = {:?}\ntoken_file = {token_file:?}\n\
         [[upstream]]\nname = 'openai'\nurl = 'http://{}'\ncallers = ['worker/shop']\nallow_extra = ['GET /livez']\n",
        read_account_id(cluster).await,
        cluster.fleet.socket(EDGE),
        cluster.fleet.health_address(EDGE),
    );
    start_released(cluster, "gateway", &["server", "gateway", "--config", &write_config(cluster, "gateway", &text)])
}

async fn read_account_id(cluster: &AppCluster) -> String {
    cluster.json("account show").await["id"].as_str().unwrap().to_owned()
}

async fn until_gateway_forwards(cluster: &AppCluster, listen: SocketAddr) {
    let token = fs::read_to_string(cluster.token_file("shop")).unwrap();
    let path = format!("/v1/{}/main/openai/livez", read_account_id(cluster).await);
    let request = format!("GET {path} HTTP/1.1\r\nhost: gateway\r\nx-api-key: {token}\r\nconnection: close\r\n\r\n");
    let call = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(listen)?;
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };

    until("the gateway to forward a request", async || match call() {
        Ok(response) if response.starts_with("HTTP/1.1 200") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn until_contains(what: &str, read: impl Fn() -> String, part: &str) {
    until(&format!("{part:?} from {what}"), async || if read().contains(part) { Ok(()) } else { Err(read()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_running_programs_of_the_last_release_follow_changes_through_an_upgrade() {
    let options = FleetOptions { release: Some(find_release()), direct: true, ..FleetOptions::default() };
    let mut cluster = AppCluster::from_fleet(Fleet::start_with(1, 1, options).await).await;
    cluster.create_app("shop", "DB=first\nROTATED=original\n", "").await;

    let mut ports = Ports::default();
    let listen = ports.claim().unwrap();
    let script = ["--", "/bin/sh", "-c", "echo started with $DB; exec sleep 600"];
    let mut programs = [
        start_reader(&cluster, "exec", "exec shop --on-change restart", &script),
        start_reader(&cluster, "watch", "get shop DB --watch", &[]),
        start_render(&cluster),
        start_rotator(&cluster).await,
        start_gateway(&cluster, listen, ports.claim().unwrap()).await,
    ];
    let rendered = cluster.dir.join("rendered/db");
    let until_followed = async |cluster: &AppCluster, value: &str| {
        until_contains("exec", || programs[0].log(), &format!("started with {value}")).await;
        until_contains("get --watch", || programs[1].log(), value).await;
        until_contains("render", || fs::read_to_string(&rendered).unwrap_or_default(), value).await;
        until_gateway_forwards(cluster, listen).await;
    };
    until_followed(&cluster, "first").await;

    cluster.fleet.use_current_build();
    for node in ["control-1", EDGE] {
        cluster.fleet.stop(node).await;
        cluster.fleet.start_node(node).await;
    }
    cluster.expect(0, "upgraded", "secret set shop/DB").await;
    until_followed(&cluster, "upgraded").await;

    cluster.ok("cluster level raise --yes").await;
    cluster.expect(0, "raised", "secret set shop/DB").await;
    until_followed(&cluster, "raised").await;

    cluster.ok("secret rotate shop/ROTATED --wait").await;
    assert_eq!(cluster.json("secret show shop/ROTATED").await["version"], 2);
    for program in &mut programs {
        assert_eq!(program.exited(), None, "{}", program.log());
    }
}
