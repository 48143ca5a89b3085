//! Key rotation and resealing under client load and leader kills.

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;
use tests::{
    drill_parameter,
    process::{Fleet, FleetOptions, Operator, Role, TIMEOUT, new_secret, until},
    support::fleet::{clients, verify_workload},
};
use wire::v1;

/// Readers request at most this many of the secrets, spread evenly.
const SAMPLE: usize = 1000;

pub(super) fn value_of(number: usize) -> Vec<u8> {
    // Every hundredth value is so large that edges keep it on their disks.
    format!("value {number:06} of the drill. ").repeat(if number.is_multiple_of(100) { 200 } else { 2 }).into_bytes()
}

pub(super) async fn make_room(operator: &Operator, count: usize) {
    let quota = v1::SetQuotaRequest {
        account: Fleet::ACCOUNT.into(),
        secrets_max: Some(count as u64 + 100),
        ..Default::default()
    };
    operator.client.set_quota(quota).await.unwrap();
}

/// Creates the secrets `S0`, `S1` and so on, and binds their store as `ALL`.
pub(super) async fn fill_store(operator: &Operator, count: usize) {
    make_room(operator, count).await;
    for first in (0..count).step_by(500) {
        let put = (first..count.min(first + 500)).map(|number| new_secret(&format!("S{number}"), &value_of(number)));
        operator.try_write(put).await.unwrap();
    }

    let target = Some(v1::bind_request::Target::Store(operator.store()));
    let request = v1::BindRequest { consumer: Some(operator.web()), name: "ALL".into(), target, ..Default::default() };
    operator.until_live(operator.client.bind(request).await.unwrap().receipt.unwrap().position.unwrap().into()).await;
}

/// One HTTP connection to an edge's socket.
struct Http(BufReader<UnixStream>);

impl Http {
    fn connect(socket: &Path) -> Self {
        let stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    /// Returns the status, the `ETag` and the body.
    fn get(&mut self, number: usize, known: &str) -> (u16, String, Vec<u8>) {
        let request = format!(
            "GET /v1/consumers/worker/web/secrets/ALL/S{number} HTTP/1.1\r\nHost: edge\r\nIf-None-Match: \
             {known}\r\n\r\n"
        );
        self.0.get_mut().write_all(request.as_bytes()).unwrap();

        let head: Vec<_> = self.0.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        let header =
            |name: &str| head.iter().find_map(|line| line.to_ascii_lowercase().strip_prefix(name).map(str::to_owned));
        let status = head[0][9..12].parse().unwrap();

        let length = match header("content-length: ") {
            Some(length) if status != 304 => length.parse().unwrap(),
            _ => 0,
        };
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        (status, header("etag: ").unwrap_or_default(), body)
    }

    /// Checks a value, and returns its tag.
    fn read(&mut self, number: usize) -> String {
        let (status, tag, body) = self.get(number, "\"0\"");
        assert_eq!(
            (status, String::from_utf8_lossy(&body)),
            (200, String::from_utf8_lossy(&value_of(number))),
            "S{number}"
        );
        tag
    }
}

/// Reads the sample once, then spawns a thread that rereads it, with and without its tags, until `stopping` is set.
/// The thread returns its number of lookups.
fn spawn_reader(socket: &Path, count: usize, stopping: Arc<AtomicBool>) -> std::thread::JoinHandle<usize> {
    let mut http = Http::connect(socket);
    let tags: Vec<_> =
        (0..count).step_by(count.div_ceil(SAMPLE) | 1).map(|number| (number, http.read(number))).collect();

    std::thread::spawn(move || {
        let mut lookups = 0;
        loop {
            let is_last = stopping.load(Ordering::Relaxed);
            for (number, tag) in &tags {
                assert_eq!(http.get(*number, tag).0, 304, "S{number} seems to have changed");
                assert_eq!(&http.read(*number), tag, "S{number}");
                lookups += 2;
                std::thread::sleep(Duration::from_millis(1));
            }
            if is_last {
                return lookups;
            }
        }
    })
}

/// The state of each epoch with its number of data keys, and the jobs.
async fn read_keys(operator: &Operator) -> Result<(Vec<(v1::EpochState, u64)>, v1::RotationStatus), String> {
    let request = v1::KeyStatusRequest { newest: true, ..Default::default() };
    let status = operator.client.key_status(request).await.map_err(|error| error.error.to_string())?;
    Ok((
        status.domains[0].epochs.iter().map(|epoch| (epoch.state(), epoch.data_keys)).collect(),
        status.rotation.unwrap(),
    ))
}

fn is_finished(jobs: &v1::RotationStatus) -> bool {
    jobs.in_progress.is_none() && jobs.reseals.iter().all(|job| job.ended_ms > 0)
}

/// Checks that one reseal has covered all values, and that only its data key is left.
async fn assert_fully_resealed(operator: &Operator, count: usize) -> v1::ResealStatus {
    let (epochs, mut jobs) = read_keys(operator).await.unwrap();
    let job = jobs.reseals.remove(0);
    assert!(job.values_resealed >= count as u64 && job.values_unreadable == 0, "{job:?}");
    // The canary's account has a data key, too.
    assert_eq!(epochs, [(v1::EpochState::Retired, 0), (v1::EpochState::Active, 2)]);
    job
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotation_and_reseal_are_invisible_to_readers() {
    let count = drill_parameter("CINNABAR_DRILL_VALUES", 100_000);
    let keeper_dir = tempfile::tempdir().unwrap();
    runtime::write_secret_file(&keeper_dir.path().join("root"), &[7; 32]).unwrap();
    let keeper = format!("\n[[keeper]]\nname = 'root'\nkind = 'file'\npath = {:?}\n", keeper_dir.path().join("root"));
    let fleet = Fleet::start_with(
        3,
        2,
        FleetOptions { control: keeper.clone(), edge: keeper, direct: true, ..FleetOptions::default() },
    )
    .await;

    let operator = fleet.operator();
    let stopping = Arc::new(AtomicBool::new(false));
    fill_store(&operator, count).await;
    let show = async || {
        operator.client.show_secret(v1::ShowSecretRequest { secret: Some(operator.secret("S1")) }).await.unwrap()
    };
    let shown = show().await;
    let (writers, readers) = clients(&fleet).await;
    let callers: Vec<_> =
        fleet.names(Role::Edge).iter().map(|edge| spawn_reader(&fleet.socket(edge), count, stopping.clone())).collect();

    fleet.cli.ok(&["key", "rotate", "root"]).await;
    fleet.cli.ok(&["key", "rotate", "kek"]).await;
    // Test commands have a timeout, so poll instead. The job may run for as long as it makes progress.
    fleet.cli.ok(&["key", "reseal", "--no-wait"]).await;
    let mut jobs = v1::RotationStatus::default();
    while jobs.reseals.is_empty() || !is_finished(&jobs) {
        RealClock::new().sleep(Duration::from_millis(250)).await;
        jobs = until("the reseal to move", async || {
            read_keys(&operator).await.and_then(|(_, now)| if now != jobs { Ok(now) } else { Err(format!("{now:?}")) })
        })
        .await;
    }

    let job = assert_fully_resealed(&operator, count).await;
    let writes = writers.acknowledged();
    let silence = writers.take_longest_gap();
    verify_workload(&fleet, writers, readers).await;

    // Resealing is replicated like a write, so it moves the secret's `changed` position. All other fields are as
    // before, now that the edges have caught up.
    assert_eq!(
        v1::Secret { changed: shown.changed, ..show().await },
        shown,
        "the version, the times and the tag stay the same"
    );

    stopping.store(true, Ordering::Relaxed);
    let lookups: usize = callers.into_iter().map(|caller| caller.join().unwrap()).sum();
    let values = job.values_resealed;
    let millis = (job.ended_ms - job.began_ms).max(1);
    println!("{values} values resealed in {millis} ms: {} a second", values * 1000 / millis);
    println!("meanwhile {lookups} lookups, none failed or changed; {writes} writes, none for at most {silence:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotation_and_reseal_finish_despite_leader_kills() {
    let count = 600;
    let mut fleet = Fleet::start_with(3, 1, FleetOptions { direct: true, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    let stopping = Arc::new(AtomicBool::new(false));
    fill_store(&operator, count).await;
    let caller = spawn_reader(&fleet.socket("edge-1"), count, stopping.clone());

    let mut leader = fleet.leader().await;
    operator.client.rotate_kek(v1::RotateKekRequest { reseal: true, ..Default::default() }).await.unwrap();
    let mut seen = read_keys(&operator).await.unwrap();
    while !is_finished(&seen.1) {
        println!(
            "kill -9 at {:?}, with {:?} secrets resealed",
            seen.0,
            seen.1.reseals.first().map(|job| job.secrets_done)
        );
        fleet.kill(&leader);
        fleet.launch(&leader);
        seen = until("the next step", async || {
            leader = fleet.try_leader().await.ok_or("no leader")?;
            read_keys(&operator).await.and_then(|now| if now != seen { Ok(now) } else { Err(format!("{now:?}")) })
        })
        .await;
    }

    assert_fully_resealed(&operator, count).await;
    operator.until_live(operator.create_bound("AFTER", b"after").await).await;
    stopping.store(true, Ordering::Relaxed);
    caller.join().unwrap();

    // The edge has the new KEK on its disk, so it can start with no control node running.
    for node in [fleet.names(Role::Control), fleet.names(Role::Edge)].concat() {
        fleet.kill(&node);
    }
    fleet.start_node("edge-1").await;
    let mut http = Http::connect(&fleet.socket("edge-1"));
    for number in 0..count {
        http.read(number);
    }
}
