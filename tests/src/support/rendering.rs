//! A machine on which `render` writes secrets to files.

use std::{fs, path::PathBuf};

use crate::process::{CONSUMER, Cluster, Operator, STORE, Server, until};

/// A cluster with bound secrets, and a directory for `render`.
pub struct Machine {
    pub cluster: Cluster,
    pub operator: Operator,
    dir: tempfile::TempDir,
}

impl Machine {
    pub async fn start(secrets: &[(&str, &str)]) -> Self {
        let cluster = Cluster::start(1).await;
        let operator = cluster.operator();
        operator.create_defaults().await;
        for (name, value) in secrets {
            operator.until_live(operator.create_bound(name, value.as_bytes()).await).await;
        }
        Self { cluster, operator, dir: tempfile::tempdir().unwrap() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path("unfinished"), text).unwrap();
        fs::rename(self.path("unfinished"), self.path(name)).unwrap();
    }

    pub fn socket(&self) -> String {
        self.cluster.edge_config(1).listen.unix.path.display().to_string()
    }

    /// Writes the configuration. In `rest`, `HERE` stands for the directory.
    pub fn plan(&self, rest: &str) {
        let text = format!("consumer = 'worker/{CONSUMER}'\nedge = '{}'\nfolder = 'HERE'\n{rest}", self.socket());
        self.write("render.toml", &text.replace("HERE", self.dir.path().to_str().unwrap()));
    }

    /// Starts `render`, with its messages in the file `log`.
    pub fn render(&self, log: &str, arguments: &[&str]) -> Server {
        let plan = self.path("render.toml");
        let notify = self.path("notify");
        let path = std::env::var("PATH").unwrap();
        let environment = [("PATH", path.as_str()), ("NOTIFY_SOCKET", notify.to_str().unwrap())];

        Server::start(
            "render",
            &[&["render", plan.to_str().unwrap()], arguments].concat(),
            &environment,
            &self.path(log),
            None,
        )
    }

    pub async fn until_has(&self, name: &str, part: &str) {
        until(&format!("{part:?} in {name}"), async || {
            if self.read(name).contains(part) { Ok(()) } else { Err(self.read(name) + &self.read("log")) }
        })
        .await;
    }
}

/// Rotates a certificate and key continuously until `on_change` has run `pairs` more times, and checks that it never
/// saw a mismatched pair.
pub async fn rotate_pair(pairs: usize) {
    let machine = Machine::start(&[("CERT", "0"), ("KEY", "0")]).await;
    let reload = "on_change = ['sh', '-c', 'cd HERE; crt=$(cat crt); sleep 0.2; echo $crt $(cat key) >>pairs']";
    machine.write("key.template", "{{ secret('KEY') }}");
    machine.plan(&format!(
        "[[file]]\npath = 'crt'\nsecret = 'CERT'\n{reload}\n[[file]]\npath = 'key'\ntemplate = 'key.template'\n{reload}"
    ));

    let _render = machine.render("log", &["--watch"]);
    machine.until_has("pairs", "0 0\n").await;

    let cli = machine.cluster.cli().await;
    let mut rotations = 0;
    for reloads in 1..=pairs {
        until("the next reload", async || {
            while machine.read("pairs").lines().count() <= reloads {
                rotations += 1;
                let pair = format!("CERT={rotations}\nKEY={rotations}\n");
                let run = cli.pipe(pair.as_bytes(), &["secret", "import", STORE, "-", "--update"]).await;
                assert_eq!(run.code, 0, "{run:?}");
            }
            Ok(())
        })
        .await;
    }
    machine.until_has("pairs", &format!("{rotations} {rotations}\n")).await;

    let pairs = machine.read("pairs");
    let mismatched: Vec<_> =
        pairs.lines().filter(|pair| pair.split_once(' ').is_none_or(|(crt, key)| crt != key)).collect();
    println!("{rotations} rotations, {} reloads, {} wrong pairs", pairs.lines().count(), mismatched.len());
    assert!(mismatched.is_empty(), "{mismatched:?}");
}
