//! `notify`, with a receiver that fails.

use std::{
    convert::Infallible,
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hmac::{Hmac, KeyInit as _, Mac as _};
use http_body_util::BodyExt as _;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tests::{
    process::{Server, until},
    support::{
        apps::{AppCluster, Person, assert_contains},
        holders::configure_rotator,
        restores::restore_node,
    },
};
use tokio::net::TcpListener;

use super::approvals::{Team, propose};

const KEY: [u8; 32] = [7; 32];

#[derive(Default)]
struct Receiver {
    /// It responds with an error once it has this many notices.
    capacity: AtomicUsize,
    rejected: AtomicUsize,
    notices: Mutex<Vec<Value>>,
}

impl Receiver {
    async fn start() -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let receiver = Arc::new(Self::default());

        let shared = receiver.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = shared.clone();
                let service = service_fn(move |request| shared.clone().respond(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        (receiver, url)
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let (head, body) = request.into_parts();
        let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        let [id, time, signature] =
            ["id", "timestamp", "signature"].map(|name| head.headers[format!("webhook-{name}")].to_str().unwrap());
        let mac = Hmac::<sha2::Sha256>::new_from_slice(&KEY).unwrap().chain_update(format!("{id}.{time}.{body}"));
        assert_eq!(signature, format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes())));

        let mut notices = self.notices.lock();
        let status = if notices.len() < self.capacity.load(Ordering::SeqCst) {
            notices.push(serde_json::from_str(&body).unwrap());
            204
        } else {
            self.rejected.fetch_add(1, Ordering::SeqCst);
            503
        };
        Ok(Response::builder().status(status).body(String::new()).unwrap())
    }

    async fn until_rejects_after(&self, count: usize) {
        self.capacity.store(count, Ordering::SeqCst);
        until("the notices", async || (self.notices.lock().len() == count).then_some(()).ok_or_else(String::new)).await;
        let rejected = self.rejected.load(Ordering::SeqCst);
        until("a rejection", async || {
            (self.rejected.load(Ordering::SeqCst) > rejected).then_some(()).ok_or_else(String::new)
        })
        .await;
    }
}

fn start_notify(cluster: &AppCluster, person: &Person, name: &str, options: &str) -> Server {
    let log = cluster.dir.join(format!("{name}.log"));
    let _ = fs::remove_file(&log);
    let line = format!("notify --cursor {} {options}", cluster.dir.join(name).display());
    let environment = [("CINNABAR_CONFIG", person.config.to_str().unwrap()), ("PATH", "/usr/bin:/bin")];
    Server::start(name, &Vec::from_iter(line.split_whitespace()), &environment, &log, None)
}

async fn until_logs(server: &Server, text: &str) -> String {
    until(text, async || Some(server.log()).filter(|log| log.contains(text)).ok_or_else(|| server.log())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_notice_arrives_in_order_through_outages() {
    let Team { mut cluster, ana, ben, .. } = Team::start(3).await;
    let (receiver, url) = Receiver::start().await;
    let key_file = cluster.dir.join("key");
    fs::write(&key_file, format!("\u{feff}whsec_{}\r\n", STANDARD.encode(KEY))).unwrap();
    let options = format!("--webhook {url} --key-file {}", key_file.display());
    let notify = start_notify(&cluster, &ana, "hook", &options);
    until_logs(&notify, "following events").await;

    ana.expect(0, "value-1", "secret create stage/FIRST").await;
    let id = propose(&ana, "value-2", "secret set shop/DB").await;
    ben.ok(&format!("proposal approve {id} --yes")).await;
    // The approval and its change are two notices of one entry, and only the first gets through.
    receiver.until_rejects_after(3).await;

    let leader = cluster.fleet.leader().await;
    cluster.fleet.kill(&leader);
    ana.ok("app rollback stage --yes").await;
    notify.kill();
    ana.expect(0, "value-3", "secret create stage/LAST").await;

    let notify = start_notify(&cluster, &ana, "hook", &options);
    receiver.until_rejects_after(5).await;
    receiver.capacity.store(usize::MAX, Ordering::SeqCst);
    let notices = until("the last notice", async || {
        Some(receiver.notices.lock().clone()).filter(|all| all.len() == 7).ok_or_else(String::new)
    })
    .await;
    assert!(notify.stop().await.success());

    let describe = |notice: &Value| format!("{} {}", notice["type"], notice["data"]["names"]).replace('"', "");
    let expected = [
        "changed [FIRST]",
        "proposed []",
        "approved []",
        "approved []",
        "changed [DB]",
        "rolled_back [FIRST]",
        "changed [LAST]",
    ];
    assert_eq!(Vec::from_iter(notices.iter().map(describe)), expected);
    assert_eq!(notices[2], notices[3]);
    assert_eq!(
        notices.iter().map(|notice| notice["id"].to_string()).collect::<std::collections::BTreeSet<_>>().len(),
        6
    );
    assert_eq!(
        (&notices[4]["data"]["proposed_by"], &notices[4]["data"]["approved_by"][0]),
        (&"ana".into(), &"ben".into())
    );
    assert!(!Value::from(notices).to_string().contains("value-"));
}

#[tokio::test(flavor = "multi_thread")]
async fn notices_are_filtered_and_a_restore_shows_as_a_gap() {
    let Team { mut cluster, ana, .. } = Team::start(1).await;
    let outsider = cluster.add_person("outsider", &["reporter/stage"]).await;
    let backup = cluster.dir.join("saved.cbsnap").display().to_string();
    cluster.ok(&format!("backup save {backup}")).await;

    assert_contains(&ana.expect(3, "", "notify --project shpo").await, &["project shpo"]);
    assert_contains(&ana.expect(3, "", "notify --environment prd").await, &["prd"]);

    let of_prod = start_notify(&cluster, &ana, "prod", "--project shop --environment prod -- cat");
    let of_outsider = start_notify(&cluster, &outsider, "outsider", "--type expiring");
    for notify in [&of_prod, &of_outsider] {
        until_logs(notify, "following events").await;
    }
    cluster.ok("secret edit shop/DB --expires 3d").await;
    cluster.expect(0, "value", "secret create stage/SOON --expires 3d").await;
    until_logs(&of_outsider, "SOON").await;
    assert_contains(&until_logs(&of_prod, "expiring").await, &["[\"DB\"]"]);

    cluster.ok("store create elsewhere --project blog --environment staging").await;
    propose(&ana, "", "secret copy shop/DB elsewhere/DB").await;
    until_logs(&of_prod, "\"proposed\"").await;

    restore_node(&mut cluster.fleet, "control-1", &[&backup]).await;
    assert!(!until_logs(&of_prod, "\"gap\"").await.contains("SOON"));
    let log = until_logs(&of_outsider, "\"gap\"").await;
    assert!(!log.contains("\"DB\"") && !log.contains("\"changed\""), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_rotation_is_announced_without_what_its_program_said() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=first\n", "").await;
    let ana = cluster.add_person("ana", &["reporter"]).await;
    let notify = start_notify(&cluster, &ana, "failures", "--type rotation_failed");
    until_logs(&notify, "following events").await;

    let config = configure_rotator(&cluster, &["shop/DB"], "{password}");
    let failing = r#"['/bin/sh', '-c', '[ "$0" = list ] || { echo "cinnabar: said-by-it" >&2; exit 1; }']"#;
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("command = []", &format!("command = {failing}")))
        .unwrap();
    cluster.ok("rotator enable shop/DB --every 30d").await;
    cluster.ok("secret rotate shop/DB").await;
    cluster.expect(1, "", &format!("rotator run --once --config {}", config.display())).await;

    let log = until_logs(&notify, "rotation_failed").await;
    assert!(log.contains("[\"DB\"]") && !log.contains("said-by-it"), "{log}");
}
