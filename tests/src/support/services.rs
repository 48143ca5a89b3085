//! The programs that run for months, side by side on one cluster, so that each fault is tried on all of them.

use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    path::PathBuf,
    process::{Child, ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use super::remote::{Fixture, expect_text};
use crate::process::{Fleet, FleetOptions, Ports, command, http, until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Exec,
    Render,
    Export,
    Rotator,
    Gateway,
    Runner,
}

pub const PROGRAMS: [Program; 6] =
    [Program::Exec, Program::Render, Program::Export, Program::Rotator, Program::Gateway, Program::Runner];

/// Survives SIGHUP, as a service with a reload does.
const SERVICE: &str =
    "trap 'echo reloading >~/hangup' HUP; trap '' PIPE; echo $DB >~/exec.out; while :; do sleep 0.1; done";

/// A running program, which is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Services {
    running: Vec<(Program, Running)>,
    pub cluster: Fixture,
    /// The commands that revoke the programs' tokens.
    revocations: Vec<String>,
    gateway_health: SocketAddr,
    runner_health: SocketAddr,
    writes: u32,
    _ports: Ports,
}

impl Services {
    /// Sets up a cluster with one control node, which is the only one that the programs' files name.
    pub async fn prepare() -> Self {
        let cluster = Fixture::start(1, FleetOptions::default()).await;
        let mut ports = Ports::default();
        let [gateway, gateway_health, runner, runner_health] = [(); 4].map(|()| ports.claim().expect("a free port"));
        let mut services = Self {
            running: Vec::new(),
            cluster,
            revocations: Vec::new(),
            gateway_health,
            runner_health,
            writes: 0,
            _ports: ports,
        };

        services.cluster.pipe("zero", "secret create shop/ROTATED").await;
        services.cluster.operate("rotator enable shop/ROTATED --every 30d").await;
        services.cluster.operate("consumer create gateway/main").await;
        services.create_token("token", "consumer token", "shop").await;
        services.create_token("gateway.token", "consumer token", "gateway/main").await;
        services
            .create_token("rotator.token", "token", &format!("rotator --grant rotator@{}/shop", Fleet::ACCOUNT))
            .await;
        services.create_token("auditor.token", "token", "siem --grant auditor").await;
        services.cluster.add_context("auditor.token").await;
        services.write_configurations(gateway, runner);
        services
    }

    async fn create_token(&mut self, file: &str, noun: &str, arguments: &str) {
        let created = self.cluster.operate(&format!("{noun} create {arguments}")).await;
        self.cluster.write(file, created["token"].as_str().unwrap());

        let id = created["token_id"].as_str().or(created["id"].as_str()).unwrap();
        let consumer = if noun == "token" { String::new() } else { format!("{arguments} ") };
        self.revocations.push(format!("{noun} revoke {consumer}{id}"));
    }

    fn write_configurations(&self, gateway: SocketAddr, runner: SocketAddr) {
        let Self { cluster, gateway_health, runner_health, .. } = self;
        let socket = cluster.fleet.socket("edge-1");
        let account = Fleet::ACCOUNT;
        let control = cluster.fleet.address("control-1");

        cluster.write("service", SERVICE);
        let render = format!("consumer = 'shop'\nedge = {socket:?}\ntoken_file = '~/token'\nfolder = '~'\n");
        cluster.write("render.toml", &format!("{render}[[file]]\npath = 'render.out'\nsecret = 'DB'\n"));
        let rotator = format!("control = ['{control}']\nca_file = 'ca.pem'\ncheck_every = '200ms'\n");
        let group = "[[rotate]]\nstore = 'shop'\nprefix = 'shop'\ncommand = []\nvalues = { ROTATED = '{password}' }\n";
        cluster.write("rotator.toml", &format!("{rotator}{group}"));
        cluster.write(
            "gateway.toml",
            &format!(
                "account = {account:?}\nedge = {socket:?}\ntoken_file = '~/gateway.token'\nlisten = '{gateway}'\n\
                 health = '{gateway_health}'\n[[upstream]]\nname = 'openai'\nurl = 'http://{runner}'\ncallers = ['worker/shop']\n"
            ),
        );
        let listen = format!("[listen]\nhttp = '{runner}'\nhealth = '{runner_health}'\n");
        cluster.write("runner.toml", &format!("[edge]\nsocket = {socket:?}\n{listen}"));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.fleet.dir().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Starts a program with further `options`. Its output goes through a pipe, which nobody reads unless `is_logged`.
    pub fn start(&mut self, program: Program, options: &str, is_logged: bool) {
        let socket = self.cluster.fleet.socket("edge-1").display().to_string();
        let line = match program {
            Program::Exec => &format!(
                "exec shop --edge {socket} --token-file ~/token --only DB --on-change restart --spread 0s sh ~/service"
            ),
            Program::Render => "render ~/render.toml --watch",
            Program::Export => "audit export ~/export.out --follow --cursor-file ~/cursor",
            Program::Rotator => "rotator run --config ~/rotator.toml",
            Program::Gateway => "server gateway --config ~/gateway.toml",
            Program::Runner => "worker run --config ~/runner.toml",
        };
        let line = self.cluster.expand(&format!("{options} {line}"));
        let [config, dir] = ["~/own.toml", "~"].map(|path| self.cluster.expand(path));
        let environment = [("CINNABAR_CONFIG", &*config), ("RUNTIME_DIRECTORY", &dir), ("PATH", "/usr/bin:/bin")];

        let (mut reader, writer) = io::pipe().unwrap();
        let mut log = File::create(self.path(&format!("{program:?}.log"))).unwrap();
        if is_logged {
            std::thread::spawn(move || io::copy(&mut reader, &mut log));
        }

        let mut command = command(&line.split_whitespace().collect::<Vec<_>>(), &environment);
        let child = command.stdin(Stdio::null()).stdout(writer.try_clone().unwrap()).stderr(writer).spawn().unwrap();
        self.running.retain(|(other, _)| *other != program);
        self.running.push((program, Running(child)));
    }

    pub async fn start_all(&mut self, is_logged: bool) {
        for program in PROGRAMS {
            self.start(program, "", is_logged);
        }
        self.until_working(&PROGRAMS).await;
    }

    fn find(&mut self, program: Program) -> &mut Child {
        &mut self.running.iter_mut().find(|(other, _)| *other == program).expect("it was started").1.0
    }

    pub fn pid(&mut self, program: Program) -> Pid {
        Pid::from_child(self.find(program))
    }

    pub fn send(&mut self, program: Program, signal: Signal) {
        kill_process(self.pid(program), signal).unwrap();
    }

    pub fn log(&self, program: Program) -> String {
        self.read(&format!("{program:?}.log"))
    }

    pub async fn until_logged(&self, program: Program, text: &str) {
        until(&format!("{program:?} to log {text:?}"), async || expect_text(self.log(program), text)).await;
    }

    pub async fn until_exit(&mut self, program: Program) -> ExitStatus {
        let exited = async || self.find(program).try_wait().unwrap().ok_or_else(|| self.log(program));
        until(&format!("{program:?} to exit"), exited).await
    }

    pub async fn revoke_tokens(&self) {
        for line in &self.revocations {
            self.cluster.operate(line).await;
        }
    }

    /// Writes a new value, and returns it.
    pub async fn write_value(&mut self) -> String {
        self.writes += 1;
        let value = format!("value-{}-", self.writes);
        self.cluster.pipe(&value, "secret set shop/DB").await;
        value
    }

    /// Gives each of the programs new work, and waits until it has done that.
    pub async fn until_working(&mut self, programs: &[Program]) {
        let read_version =
            async |cluster: &Fixture| cluster.operate("secret show shop/ROTATED").await["version"].clone();
        let version = read_version(&self.cluster).await;
        if programs.contains(&Program::Rotator) {
            self.cluster.operate("secret rotate shop/ROTATED").await;
        }
        let value = self.write_value().await;
        let head = self.cluster.operate("audit list --limit 1").await;

        for &program in programs {
            until(&format!("{program:?} to do its job"), async || {
                assert_eq!(self.find(program).try_wait().unwrap(), None, "{program:?}: {}", self.log(program));
                let is_ready = |health| http(health, "/readyz").is_ok_and(|(status, _)| status == 200);
                let is_done = match program {
                    Program::Exec => self.read("exec.out").contains(&value),
                    Program::Render => self.read("render.out") == value,
                    Program::Export => self.read("export.out").contains(head["entries"][0]["hash"].as_str().unwrap()),
                    Program::Rotator => read_version(&self.cluster).await != version,
                    Program::Gateway => is_ready(self.gateway_health),
                    Program::Runner => is_ready(self.runner_health),
                };
                if is_done { Ok(()) } else { Err(self.log(program)) }
            })
            .await;
        }
    }
}
