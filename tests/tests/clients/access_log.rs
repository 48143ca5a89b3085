//! Forwards the access log with rsyslog.

use std::{fs, time::Duration};

use tests::{
    clients::installed,
    support::access_log::{count, read_lines, start},
};
use tokio::{io::AsyncBufReadExt, net::TcpListener};

#[tokio::test(flavor = "multi_thread")]
async fn rsyslog_sample_forwards_each_line() {
    let (cluster, path) = start().await;
    let collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let logs = cluster.logs().display().to_string();
    let port = collector.local_addr().unwrap().port().to_string();

    let sample =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring/rsyslog-access-log.conf"))
            .unwrap();
    let sample = sample.replace("siem.example", "127.0.0.1").replace("5140", &port).replace("/var/log", &logs);
    let config = format!("{logs}/rsyslog.conf");
    let install_dir = installed("rsyslog");
    fs::write(
        &config,
        format!(
            "global(workDirectory=\"{logs}\" net.enableDNS=\"off\")\n{sample}action(type=\"omfile\" \
             file=\"/dev/null\")\n"
        ),
    )
    .unwrap();

    let modules = install_dir.join(format!("files/usr/lib/{}-linux-gnu/rsyslog/", std::env::consts::ARCH));
    let mut rsyslog = tokio::process::Command::new(install_dir.join("bin/rsyslogd"));
    let _running = rsyslog
        .args(["-n", "-iNONE", "-f", &config])
        .env("RSYSLOG_MODDIR", modules)
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let receiving = async {
        let mut lines = tokio::io::BufReader::new(collector.accept().await.unwrap().0).lines();
        let mut received = Vec::new();
        cluster.reader(1).get("DB").await.unwrap();
        while count(&received, "read") == 0 {
            received.push(serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap());
        }
        received
    };
    let received = tokio::time::timeout(Duration::from_secs(60), receiving).await.unwrap();

    assert!(read_lines(&path).starts_with(&received));
}
