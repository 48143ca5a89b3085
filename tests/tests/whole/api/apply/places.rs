//! Projects and environments in an access file.

use std::fmt::Write;

use tests::support::apps::assert_contains;

use super::Fixture;

const HEADER: &str = "account = \"acme\"\nowns = [\"*\"]\n";

async fn start() -> Fixture {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme account quota set --stores 200").await;
    for name in ["dev", "staging", "prod"] {
        fixture.operate(&format!("-a acme environment set {name}")).await;
    }
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn forty_projects_need_few_lines_of_roles() {
    let fixture = start().await;
    let mut roles = String::from("[members.developers]\n");
    roles += "roles = [\"reporter\", \"admin@environment=dev\", \"admin@environment=staging\"]\n";
    let mut apps = String::new();
    for number in 1..=40 {
        let project = format!("p{number}");
        writeln!(
            roles,
            "[members.team-{number}]\nroles = [\"admin@project={project}\", \"deployer@project={project}\"]"
        )
        .unwrap();
        for name in ["dev", "staging", "prod"] {
            writeln!(apps, "[apps.{project}-{name}]\nproject = \"{project}\"\nenvironment = \"{name}\"").unwrap();
        }
    }
    assert!(roles.lines().count() <= 100);
    fixture.apply(0, "", &format!("{HEADER}{roles}{apps}[end]")).await;
    fixture.apply(0, "--dry-run --exit-code", &fixture.export().await).await;

    let developer = fixture.with_token("developer", "-a acme --member developers").await;
    let team = fixture.with_token("team", "-a acme --member team-7").await;
    let create = ["-a", "acme", "app", "create", "p7-pr", "--project", "p7", "--environment", "staging"];
    team.ok(&create).await;

    for (app, code) in [("p40-staging", 0), ("p7-pr", 0), ("p40-prod", 4)] {
        let run = developer.pipe(b"value", &["-a", "acme", "secret", "create", &format!("{app}/KEY")]).await;
        assert_eq!(run.code, code, "{app}: {run:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn file_takes_nothing_out_of_an_environment_by_omission() {
    let fixture = start().await;
    let file = |app: &str, store: &str| format!("{HEADER}[apps.shop]\n{app}\n[stores.db]\n{store}\n[end]");
    let [prod, all] = ["environment = \"prod\"", "environment = \"*\""];

    fixture.apply(2, "", &file(prod, "")).await;
    fixture.apply(0, "", &file(prod, prod)).await;
    fixture.operate("-a acme secret create shop/KEY\n-a acme secret create db/OTHER").await;
    for omitted in [file("", prod), file(prod, "")] {
        assert_contains(&fixture.apply(2, "--prune", &omitted).await.stderr, &["is in the environment prod"]);
    }

    assert_contains(&fixture.apply(0, "", &file(all, all)).await.stdout, &["which edges can decrypt"]);
    assert_eq!(fixture.export().await.matches(all).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_leaves_roles_that_expire() {
    let fixture = start().await;
    let file = format!("{HEADER}[members.ana]\nroles = \"reporter\"\n[end]");
    fixture.apply(0, "", &file).await;
    fixture.operate("role grant ana admin@acme/environment=prod --for 4h").await;
    fixture.apply(0, "--prune", &file).await;
    assert_contains(&fixture.operate("-a acme role list ana").await, &["environment=prod (until", "reporter"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_repeats_what_was_withdrawn_under_a_later_name() {
    let mut fixture = Fixture::start().await;
    fixture.operate("-a acme app create shop\n-a acme store create db\n-a acme consumer bind shop --store db").await;
    let [leaked, kept] = [(); 2].map(|()| "--format json -a acme consumer token create shop");
    let leaked: serde_json::Value = fixture.operate(leaked).await.parse().unwrap();
    let kept: serde_json::Value = fixture.operate(kept).await.parse().unwrap();
    let saved = fixture.save_backup().await;

    let revoke = format!("-a acme consumer token revoke market {}", leaked["token_id"].as_str().unwrap());
    fixture.operate(&format!("-a acme app rename shop market\n{revoke}\n-a acme consumer unbind market db")).await;
    assert_contains(&fixture.restore_to(&saved).await, &[leaked["token_id"].as_str().unwrap()]);

    let tokens: serde_json::Value =
        fixture.operate("--format json -a acme consumer token list shop").await.parse().unwrap();
    assert_eq!(Vec::from_iter(tokens.as_array().unwrap().iter().map(|token| &token["token_id"])), [&kept["token_id"]]);
    assert!(!fixture.operate("-a acme consumer bindings shop").await.contains("db"));
}
