//! Counts the records that a control node reads for commands and pages, before and after its account grows. Every app
//! reads one shared store.

use std::{net::Ipv4Addr, ops::Range, time::Duration};

use client::Client;
use control::{Control, ControlOptions};
use dev_cluster::prepare::{Admission, Ports, prepare};
use futures::StreamExt;
use runtime::{
    RealClock,
    config::{self, ControlConfig, DashboardConfig},
};
use seams::Clock;
use tests::{clients::Pages, process::Cli};
use wire::v1;

/// These fill a page of the dashboard.
const FIRST_APPS: usize = 110;
const ADDED_APPS: usize = 200;

/// A step that begins with `/` is a page of the account. Several commands in a line undo each other.
const WORK: [&str; 24] = [
    "secret set app-1/OWN --generate 20",
    "secret set shared/COMMON --generate 20",
    "secret create app-1/NEW --generate 20; secret delete app-1/NEW --force --yes",
    "secret list app-1",
    "secret set app-1/OWN --generate 20; secret list --search own",
    "secret show app-1/OWN",
    "app show app-1",
    "app history app-1",
    "app create extra --environment prod; app delete extra --yes",
    "consumer bind worker/app-1 ONE=shared/COMMON; consumer unbind worker/app-1 ONE",
    "consumer bindings worker/app-1",
    "consumer token list worker/app-2",
    "access list --store app-1",
    "access list --consumer worker/app-1",
    "/apps",
    "/apps?search=app-77",
    "/apps?project=project-1",
    "/apps/worker/app-1",
    "/stores",
    "/stores/app-1",
    "/stores/app-1/secrets/OWN",
    "/stores/app-1/access",
    "/consumers/worker/app-1",
    "app create extra --environment prod; /stores/app-1; /consumers/worker/app-1; app delete extra --yes",
];

struct Account {
    client: Client,
    cli: Cli,
    pages: Pages,
}

impl Account {
    async fn run(&self, steps: &str) {
        for step in steps.split("; ") {
            if step.starts_with('/') {
                let page = self.pages.get(&format!("/accounts/acme{step}")).await;
                assert_eq!(page.status, 200, "{step}: {}", page.text());
            } else {
                self.cli.ok(&Vec::from_iter(step.split(' '))).await;
            }
        }
    }

    async fn create_apps(&self, numbers: Range<usize>) {
        futures::stream::iter(numbers).for_each_concurrent(8, |number| self.create_app(number)).await;
    }

    async fn create_app(&self, number: usize) {
        let kind = v1::ConsumerKind::Worker.into();
        let consumer = Some(v1::ConsumerRef { account: "acme".into(), kind, name: format!("app-{number}") });
        let request = v1::CreateAppWithValuesRequest {
            consumer: consumer.clone(),
            project: format!("project-{number}"),
            environment: "prod".into(),
            ..Default::default()
        };
        self.client.create_app_with_values(request).await.unwrap();

        let shared = v1::StoreRef { account: "acme".into(), store: "shared".into() };
        let target = Some(v1::bind_request::Target::Store(shared));
        self.client
            .bind(v1::BindRequest { consumer, name: "shared".into(), target, ..Default::default() })
            .await
            .unwrap();
    }

    async fn count_reads(&self, work: &str) -> u64 {
        let before = state::count_read_records();
        self.run(work).await;
        state::count_read_records() - before
    }

    /// Repeats the work until it stays within `budget`, because cold caches add to a count. Deducts `idle`, the reads of
    /// the background jobs per second, so that a busy machine gets the same count.
    async fn find_lowest_count(&self, work: &str, runs: usize, budget: u64, idle: u64) -> u64 {
        let mut lowest = u64::MAX;
        for _ in 0..runs {
            let clock = RealClock::new();
            let began = clock.monotonic();
            let count = self.count_reads(work).await;
            let took = clock.monotonic().saturating_sub(began).as_millis() as u64;
            lowest = lowest.min(count.saturating_sub(idle * took / 1000));
            if lowest <= budget {
                break;
            }
        }
        lowest
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_pages_read_no_more_records_in_a_larger_account() {
    let dir = tempfile::tempdir().unwrap();
    let prepared = prepare(&dir.path().join("cluster"), 0, Ports::EachStart, Admission::Registered).unwrap();
    let config: ControlConfig = config::load(&prepared.controls[0]).unwrap();
    let metrics = runtime::telemetry::init_metrics().unwrap();
    let control = Box::pin(Control::start(ControlOptions::new(config.clone(), metrics))).await.unwrap();

    let listener = dashboard::Listener::bind(&DashboardConfig::plain((Ipv4Addr::LOCALHOST, 0).into())).await.unwrap();
    let origin = listener.origin().to_owned();
    let _dashboard = listener.serve(control.open_to_dashboard(&origin), &config.connections);

    let token = prepared.read_operator_token().unwrap();
    let cli = Cli::new(dir.path(), &dir.path().join("contexts.toml"));
    let add = format!("-a acme context add test --control {} --ca {}", control.address(), prepared.ca.display());
    let added = cli.pipe(token.as_bytes(), &Vec::from_iter(add.split(' '))).await;
    assert_eq!(added.code, 0, "{added:?}");
    cli.ok(&["account", "create", "acme"]).await;

    let pages = Pages::sign_in(origin.trim_start_matches("http://").parse().unwrap(), &origin, &token).await;
    let client = Client::new(prepared.configure_operator(&[control.address()]).unwrap()).unwrap();
    let account = Account { client, cli, pages };
    account
        .run("account quota set --stores 1000; store create shared; environment set prod; secret create shared/COMMON --generate 20")
        .await;
    account.create_apps(0..FIRST_APPS).await;
    account.run("secret create app-1/OWN --generate 20; consumer token create worker/app-1").await;

    let mut counts = Vec::new();
    for work in WORK {
        counts.push(account.find_lowest_count(work, 2, 0, 0).await);
    }
    let before = state::count_read_records();
    RealClock::new().sleep(Duration::from_secs(2)).await;
    let idle = (state::count_read_records() - before) / 2;
    account.create_apps(FIRST_APPS..FIRST_APPS + ADDED_APPS).await;

    // Work that touches every app reads at least one more record for each new one.
    let mut grown = Vec::new();
    for (work, small) in WORK.into_iter().zip(counts) {
        let budget = small + ADDED_APPS as u64 / 2;
        let large = account.find_lowest_count(work, 10, budget, idle).await;
        println!("{small:>6} {large:>6}  {work}");
        grown.extend((large > budget).then_some(work));
    }
    assert!(grown.is_empty(), "these read more records in the larger account: {grown:#?}");

    let listed = account.count_reads("app list").await;
    assert!(listed > (FIRST_APPS + ADDED_APPS) as u64, "the counter saw only {listed} reads for a list of all apps");
}
