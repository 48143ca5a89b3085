//! The access log and the holders of a running edge.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    process::Stdio,
    time::Duration,
};

use client::{Client, Frames};
use tests::{
    process::{Cli, Cluster, Fleet, FleetOptions, Reader, Server, command, http, until},
    support::access_log::{VALUE, count, read_lines, start},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};
use wire::v1;

fn read_metric(cluster: &Cluster, name: &str) -> u64 {
    let (_, text) = http(cluster.edge_config(1).listen.health, "/metrics").unwrap();
    text.lines()
        .filter(|line| line.starts_with(name))
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

async fn read_until_lost(cluster: &Cluster) {
    let reader = cluster.reader(1);
    until("a loss", async || {
        assert_eq!(reader.get("DB").await.unwrap().value, VALUE.as_bytes());
        (read_metric(cluster, "cinnabar_access_log_lost_total") > 0).then_some(()).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn access_log_records_every_protocol_without_leaking_secrets() {
    let (mut cluster, path) = start().await;
    let created = cluster
        .cli()
        .await
        .ok(&["--format", "json", "consumer", "token", "create", "worker/web", "--wait"])
        .await
        .json();
    let token = created["token"].as_str().unwrap();
    let socket = cluster.edge_config(1).listen.unix.path;

    for name in ["DB", "DB", VALUE] {
        let request = cluster.reader(1).request(name);
        for config in [cluster.socket_client(1, None), cluster.edge_client(1, Some(token), None)] {
            let client = Client::new(config).unwrap();
            assert_eq!(client.get(request.clone()).await.is_ok(), name == "DB");
            let many = v1::GetManyRequest {
                consumer: request.consumer.clone(),
                wanted: Vec::from_iter(request.wanted.clone()),
                freshness: None,
            };
            client.get_many(many).await.unwrap();
            drop(client.watch(request.clone()).next().await.unwrap());
            let (requests, mut replies) = client.stream(1).await.unwrap();
            requests.send(1, request.clone()).await.unwrap();
            replies.next().await.unwrap();
        }

        Frames::open(&socket, None, Duration::from_secs(30)).await.unwrap().get_each(vec![request; 2]).await.unwrap();

        // The first request takes the fast path, and the second goes through the HTTP server.
        let get = format!(
            "GET /v1/secrets/{name} HTTP/1.1\r\nhost: edge\r\nauthorization: Bearer {token}\r\ncinnabar-instance: \
             {token}\r\n"
        );
        let mut stream = UnixStream::connect(&socket).await.unwrap();
        stream.write_all(format!("{get}\r\n{get}connection: close\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }

    Reader::new(Client::new(cluster.edge_client(1, Some(VALUE), None)).unwrap(), cluster.account())
        .get("DB")
        .await
        .unwrap_err();
    let lookups = read_metric(&cluster, "cinnabar_lookups_total");
    assert!(cluster.take_edge(1).stop().await.success());

    let lines = read_lines(&path);
    assert_eq!((count(&lines, "read"), count(&lines, "denied"), lookups), (24, 13, 37), "{lines:#?}");
    assert_eq!([&lines[0]["event"], &lines[lines.len() - 1]["event"]], ["start", "stop"]);
    for (line, number) in lines.iter().zip(1..) {
        assert_eq!(line["seq"], number);
        assert!(![VALUE, token].iter().any(|secret| line.to_string().contains(secret)));
    }

    let reads: Vec<_> = lines
        .iter()
        .filter(|line| line["secret"] == "default/DB" && line["version"] == 1 && line["consumer"] == "worker/web")
        .collect();
    assert!(reads.iter().any(|line| line["pid"] == std::process::id()));
    assert!(reads.iter().any(|line| line["token"] == created["token_id"] && line["address"] == "127.0.0.1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn access_log_reports_dropped_entries_after_recovery() {
    let (mut cluster, path) = start().await;
    cluster.take_edge(1).stop().await;
    fs::remove_dir_all(&path).unwrap();
    fs::write(&path, "").unwrap();

    cluster.start_edge(1).await;
    read_until_lost(&cluster).await;
    until_prints(&cluster.cli().await, "doctor --all", &["job_failing", "access_log"]).await;

    fs::remove_file(&path).unwrap();
    let lookups = read_metric(&cluster, "cinnabar_lookups_total");
    cluster.take_edge(1).stop().await;
    assert_eq!(["read", "denied", "lost"].map(|event| count(&read_lines(&path), event)).iter().sum::<u64>(), lookups);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_log_pipe_does_not_block_lookups() {
    let (mut cluster, _) = start().await;
    cluster.take_edge(1).stop().await;
    cluster.configure_edge(1, |config| config.access_log.path = Some("-".into()));

    // Fill the pipe, so that the edge's first write blocks.
    let (output, mut pipe) = io::pipe().unwrap();
    pipe.write_all(&vec![b'\n'; rustix::pipe::fcntl_getpipe_size(&pipe).unwrap()]).unwrap();
    let mut run = tokio::process::Command::from(command(
        &["server", "edge", "--config", cluster.edge_file(1).to_str().unwrap()],
        &[],
    ));
    let _edge = run.stdout(pipe).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();

    until("the edge", async || cluster.reader(1).get("DB").await.map_err(|error| error.to_string())).await;
    read_until_lost(&cluster).await;
    let mut lines = BufReader::new(output).lines().map(Result::unwrap).filter(|line| !line.is_empty()).take(60);
    assert!(lines.any(|line| line.contains(r#""event":"lost","cause":"blocked""#)));
}

async fn until_prints(cli: &Cli, command: &str, texts: &[&str]) -> String {
    until(&format!("`{command}` to print {texts:?}"), async || {
        let run = cli.pipe(b"", &command.split(' ').collect::<Vec<_>>()).await;
        let printed = run.stdout + &run.stderr;
        if texts.iter().all(|text| printed.contains(text)) { Ok(printed) } else { Err(printed) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_list_has_no_unreported_nodes_after_a_control_node_joins() {
    let control = "\n[lookups]\ngrpc = '127.0.0.1:0'\nreads_every = '200ms'\n".to_owned();
    let mut fleet = Fleet::start_with(1, 0, FleetOptions { control, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.create_bound("DB", VALUE.as_bytes()).await;

    fleet.add_voter("control-2").await;
    until("a complete report of both nodes", async || {
        let request = v1::ListHoldersRequest { secret: Some(operator.secret("DB")), version: 1, denied: false };
        let unreported = operator.client.list_holders(request).await.unwrap().unreported;
        if unreported.is_empty() { Ok(()) } else { Err(format!("{unreported:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_stay_tracked_across_edge_restarts() {
    const USAGE: &str = "secret usage default/DB";
    let (mut cluster, _) = start().await;
    let cli = cluster.cli().await;
    let operator = cluster.operator();

    let socket = cluster.edge_config(1).listen.unix.path;
    let exec = ["exec", "worker/web", "--edge", socket.to_str().unwrap(), "--", "/bin/sleep", "600"];
    let service = Server::start("service", &exec, &[], &cluster.logs().join("service.log"), None);
    let pid = format!("pid={}", service.pid());
    until_prints(&cli, USAGE, &[&pid]).await;

    cluster.take_edge(1).stop().await;
    let (_, position) = operator.set("DB", b"second").await;
    until_prints(&cli, USAGE, &["incomplete for edge-1: no report"]).await;
    cluster.start_edge(1).await;
    cluster.reader(1).get_at("DB", position).await.unwrap();
    assert!(!until_prints(&cli, USAGE, &["v1 (old)", &pid, "v2"]).await.contains("incomplete"));

    operator.until_live(operator.unbind("DB").await).await;
    cluster.reader(1).get("DB").await.unwrap_err();
    until_prints(&cli, &format!("{USAGE} --denied"), &["not_bound", "worker/web"]).await;

    let grant = format!("reporter@{}", cluster.account());
    let token = cli.ok(&["--format", "json", "token", "create", "viewer", "--grant", &grant]).await.json();
    let viewer = Client::new(cluster.control_client(token["token"].as_str(), None)).unwrap();
    let list = async |denied| {
        viewer.list_holders(v1::ListHoldersRequest { secret: Some(operator.secret("DB")), version: 1, denied }).await
    };
    assert!(list(true).await.is_err() && list(false).await.unwrap().holders[0].instance.is_empty());

    service.kill();
    cluster.take_edge(1).kill();
    cluster.start_edge(1).await;
    until_prints(&cli, USAGE, &["v1 (old, uncertain)", "incomplete for edge-1: earlier reads were lost"]).await;
}
