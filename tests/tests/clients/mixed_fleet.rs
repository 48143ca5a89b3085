//! Rollouts with the first example plan in the guide, in a fleet where each service runs on only some edges. Every
//! second edge is behind a relay, and the last one is dead. A value is good if it begins with `good`. Each service
//! appends `EDGE VALUE` to the file `seen`.

use std::{collections::BTreeSet, convert::Infallible, fs, io::Write, net::SocketAddr, path::PathBuf, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use runtime::RealClock;
use seams::Clock;
use tests::{
    clients::{Wrangler, workerd},
    process::{Fleet, FleetOptions, Ports, Runner, Server, Tier, until, until_within},
    support::{
        api::{TestCluster, run_wrangler, text},
        manual::find_block,
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use wire::v1::{self, RolloutState};

use super::workers::project;

const GATEWAY_KEY: &str = "main_google-ai-studio_default";
/// A Worker whose health check succeeds with any value.
const WORKER: &str = "export default { async fetch(request, env) {
  if (request.url.endsWith('/health')) return new Response('up');
  if (env.V.constructor.name !== 'Fetcher') throw new Error('the binding is no service stub');
  const value = await env.V.get();
  console.log(`using ${value}`);
  if (value === 'bad-api-2') return new Response('from the provider', { status: 401 });
  if (!value.startsWith('good')) throw new Error('login failed');
  return new Response('ok');
} };";

#[derive(Clone, Copy)]
enum Kind {
    Exec,
    Render,
    Gateway,
    Worker,
}

struct Service {
    name: &'static str,
    kind: Kind,
    /// The numbers of the edges that run an instance.
    edges: &'static [usize],
}

struct Fixture {
    servers: Vec<Server>,
    runners: Vec<(String, Runner)>,
    ports: Ports,
    seen: PathBuf,
    cluster: TestCluster,
}

impl Fixture {
    async fn start(controls: usize, edges: usize, services: &[Service]) -> Self {
        let mut fleet = Fleet::start_with(controls, 0, FleetOptions { direct: true, ..FleetOptions::default() }).await;
        fleet.add_to_tree("relay", Tier::Relay, &[]).await;
        for number in 1..=edges {
            fleet
                .add_to_tree(&format!("edge-{number}"), Tier::Edge, if number % 2 == 0 { &["relay"] } else { &[] })
                .await;
        }
        fleet.cli.ok(&["node", "label", "edge-1", "canary=true"]).await;

        let seen = fleet.dir().join("seen");
        let mut fixture = Self {
            servers: Vec::new(),
            runners: Vec::new(),
            ports: Ports::default(),
            seen,
            cluster: TestCluster { fleet },
        };

        for Service { name, kind, edges } in services {
            let token = fixture.register(name, *kind).await;
            for edge in *edges {
                fixture.start_instance(name, *kind, &format!("edge-{edge}"), &token).await;
            }
            fixture.until_used(&format!("good-{name}-0"), edges.len()).await;
        }

        fixture.cluster.fleet.kill(&format!("edge-{edges}"));
        fixture
    }

    /// Creates the service's secret and consumer, and returns its token.
    async fn register(&self, name: &str, kind: Kind) -> String {
        let cli = &self.cluster.fleet.cli;
        let secret = format!("default/{name}");
        let created = cli
            .pipe(format!("good-{name}-0").as_bytes(), &["secret", "create", &secret, "--scope", "workers,ai_gateway"])
            .await;
        assert_eq!(created.code, 0, "{created:?}");

        let (consumer, binding) = match kind {
            Kind::Gateway => ("gateway/main".to_owned(), "--store=default".to_owned()),
            _ => (format!("worker/{name}"), format!("V={secret}")),
        };
        cli.ok(&["consumer", "create", &consumer]).await;
        cli.ok(&["consumer", "bind", &consumer, &binding]).await;

        if let Kind::Worker = kind {
            let user = self.cluster.user("team", &self.cluster.fleet.credentials().1, Some(Fleet::ACCOUNT));
            project(
                &user,
                &format!("name = '{name}'\nmain = 'index.js'\ncompatibility_date = '2025-09-01'\n"),
                &[("index.js", WORKER)],
            );
            run_wrangler(Wrangler::New, &user, "", &["deploy"]).await;
        }

        text(&cli.ok(&["--format", "json", "consumer", "token", "create", &consumer, "--wait"]).await.json(), "token")
    }

    async fn start_instance(&mut self, name: &str, kind: Kind, edge: &str, token: &str) {
        let fleet = &self.cluster.fleet;
        let [config, file, log] =
            ["toml", "value", "log"].map(|extension| format!("{}/{name}-{edge}.{extension}", fleet.dir().display()));
        let consumer = format!("worker/{name}");
        let socket = fleet.socket(edge).display().to_string();
        let check = format!("echo {edge} $V >>{}; case $V in good*) ;; *) exit 1;; esac", self.seen.display());
        let service = format!("{check}; exec /bin/sleep 999");

        let arguments = match kind {
            Kind::Exec => {
                vec![
                    "exec",
                    &consumer,
                    "--edge",
                    &socket,
                    "--on-change",
                    "restart",
                    "--spread",
                    "1s",
                    "--",
                    "/bin/sh",
                    "-c",
                    &service,
                ]
            }
            Kind::Render => {
                let target =
                    format!("path = {file:?}\nsecret = 'V'\non_change = ['/bin/sh', '-c', 'read V <{file}; {check}']");
                fs::write(&config, format!("consumer = {consumer:?}\nedge = {socket:?}\n[[file]]\n{target}")).unwrap();
                vec!["render", &config, "--watch"]
            }
            Kind::Gateway => {
                let [listen, health] = [(); 2].map(|()| self.ports.claim().unwrap());
                let account = Fleet::ACCOUNT;
                let url = start_mock_google(edge.to_owned(), self.seen.clone()).await;
                let settings =
                    format!("account = '{account}'\nlisten = '{listen}'\nhealth = '{health}'\ntoken_file = {file:?}");
                fs::write(
                    &config,
                    format!(
                        "{settings}\n[[upstream]]\nname = 'google-ai-studio'\nurl = 'http://{url}'\ncallers = ['*']"
                    ),
                )
                .unwrap();
                fs::write(&file, token).unwrap();

                spawn_request_loop(
                    listen,
                    &format!("/v1/{account}/main/google-ai-studio/v1/models"),
                    &format!("host: x\r\nx-goog-api-key: {token}"),
                );
                vec!["server", "gateway", "--config", &config, "--edge", &socket]
            }
            Kind::Worker => {
                let runner = Runner::start(fleet, edge, &workerd(), "").await;
                for path in ["/", "/health"] {
                    spawn_request_loop(runner.http, path, &format!("host: {name}.localhost"));
                }
                self.runners.push((edge.to_owned(), runner));
                return;
            }
        };

        self.servers.push(Server::start(name, &arguments, &[], log.as_ref(), None));
    }

    fn edges_using(&self, value: &str) -> BTreeSet<String> {
        let seen = fs::read_to_string(&self.seen).unwrap_or_default();
        let workers =
            self.runners.iter().filter(|(_, runner)| runner.log().contains(value)).map(|(edge, _)| edge.as_str());
        seen.lines()
            .filter_map(|line| line.strip_suffix(value))
            .chain(workers)
            .map(|edge| edge.trim().to_owned())
            .collect()
    }

    async fn until_used(&self, value: &str, edges: usize) {
        until(&format!("{edges} edges to use {value}"), async || {
            let users = self.edges_using(value);
            if users.len() == edges { Ok(()) } else { Err(format!("{users:?}")) }
        })
        .await;
    }

    async fn roll_out(&self, name: &str, value: &str) -> v1::Rollout {
        let example = find_block(include_str!("../../../docs/guides/rollouts.md"), "start");
        let stages = example.split_whitespace().skip_while(|word| *word != "--stages").nth(1).unwrap();
        let fleet = &self.cluster.fleet;
        let operator = self.cluster.fleet.operator();

        let run = fleet
            .cli
            .pipe(value.as_bytes(), &["secret", "set", &format!("default/{name}"), "--stages", stages, "--soak", "2s"])
            .await;
        assert_eq!(run.code, 0, "{run:?}");

        until_within(Duration::from_secs(120), &format!("the end of the rollout of {value}"), async || {
            RealClock::new().sleep(Duration::from_millis(250)).await;
            match operator
                .client
                .show_rollout(v1::ShowRolloutRequest { secret: Some(operator.secret(name)), id: None })
                .await
            {
                Ok(rollout) if rollout.ended_ms != 0 => Ok(rollout),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    async fn check_service(&self, service: &Service, rounds: usize) {
        let Service { name, edges, .. } = service;
        for round in 1..=rounds {
            let [bad, good] = ["bad", "good"].map(|quality| format!("{quality}-{name}-{round}"));
            let failed = self.roll_out(name, &bad).await;
            let promoted = self.roll_out(name, &good).await;

            assert_eq!(
                (failed.state(), failed.stage),
                (RolloutState::Failed, if edges.contains(&1) { 1 } else { 2 }),
                "{failed:?}"
            );
            assert_eq!(promoted.state(), RolloutState::Promoted, "{promoted:?}");
            self.until_used(&good, edges.len()).await;
            assert_eq!(self.edges_using(&bad).len(), 1, "{bad}");

            println!(
                "{bad} was rolled back {} ms after it reached a reader's edge: {}",
                failed.ended_ms - failed.stage_began_ms,
                failed.reason
            );
        }
    }
}

/// Starts a mock provider that rejects a bad key the way Google does.
async fn start_mock_google(edge: String, seen: PathBuf) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let respond = move |request: Request<Incoming>| {
        let key = request.headers()["x-goog-api-key"].to_str().unwrap();
        drop(
            fs::File::options()
                .append(true)
                .open(&seen)
                .and_then(|mut file| file.write_all(format!("{edge} {key}\n").as_bytes())),
        );

        let (status, body) = if key.starts_with("good") {
            (200, "{}")
        } else {
            (400, r#"{"error":{"details":[{"reason":"API_KEY_INVALID"}]}}"#)
        };
        async move {
            let response = Response::builder().status(status).body(Full::new(Bytes::from(body))).unwrap();
            Ok::<_, Infallible>(response)
        }
    };

    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond.clone())));
        }
    });
    address
}

fn spawn_request_loop(address: SocketAddr, path: &str, headers: &str) {
    let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
    tokio::spawn(async move {
        loop {
            if let Ok(mut stream) = TcpStream::connect(address).await
                && stream.write_all(request.as_bytes()).await.is_ok()
            {
                drop(stream.read_to_end(&mut Vec::new()).await);
            }
            RealClock::new().sleep(Duration::from_millis(300)).await;
        }
    });
}

async fn check_fleet(controls: usize, edges: usize, services: &[Service], rounds: usize) {
    let fixture = Fixture::start(controls, edges, services).await;
    futures::future::join_all(services.iter().map(|service| fixture.check_service(service, rounds))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_fleet_promotes_only_good_values() {
    let services = [
        Service { name: "shop", kind: Kind::Exec, edges: &[2, 3] },
        Service { name: "proxy", kind: Kind::Render, edges: &[1, 2] },
        Service { name: GATEWAY_KEY, kind: Kind::Gateway, edges: &[3] },
        Service { name: "api", kind: Kind::Worker, edges: &[2] },
    ];
    check_fleet(1, 4, &services, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_large_fleet_promotes_only_good_values() {
    let services = [
        Service { name: "shop", kind: Kind::Exec, edges: &[1, 4, 5, 6] },
        Service { name: "pay", kind: Kind::Exec, edges: &[8] },
        Service { name: "proxy", kind: Kind::Render, edges: &[2, 3, 9] },
        Service { name: GATEWAY_KEY, kind: Kind::Gateway, edges: &[6, 7] },
        Service { name: "api", kind: Kind::Worker, edges: &[1, 2, 7] },
    ];
    check_fleet(3, 10, &services, 4).await;
}
