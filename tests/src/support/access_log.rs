//! An edge with an access log.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::process::Cluster;

pub const VALUE: &str = "Zq7xValue9k";

/// Starts an edge that logs to the returned directory.
pub async fn start() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare(1);
    let path = cluster.logs().join("cinnabar-edge");
    cluster.configure_edge(1, |config| {
        config.access_log.path = Some(path.clone());
        config.access_log.every = Duration::from_secs(1);
        config.control.reads_every = "200ms".parse().unwrap();
    });
    cluster.start_control().await;
    cluster.start_edge(1).await;

    let operator = cluster.operator();
    operator.create_defaults().await;
    operator.until_live(operator.create_bound("DB", VALUE.as_bytes()).await).await;
    (cluster, path)
}

pub fn read_lines(directory: &Path) -> Vec<Value> {
    let mut files: Vec<_> = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    files.sort();

    let text: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    text.split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

pub fn count(lines: &[Value], event: &str) -> u64 {
    lines.iter().filter(|line| line["event"] == event).map(|line| line["count"].as_u64().unwrap()).sum()
}
