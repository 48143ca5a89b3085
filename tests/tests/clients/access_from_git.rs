//! Follows `docs/guides/access-from-git.md` with its workflow, against a mock of GitHub's issuer.

use std::fs;

use serde_json::json;
use tests::{
    clients::{Programs, Signer, run_github_job},
    process::Fleet,
    support::manual::{find_block, find_commands},
};

const GUIDE: &str = include_str!("../../../docs/guides/access-from-git.md");
const REFERENCE: &str = include_str!("../../../docs/reference/access-file.md");
const SCHEMA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/access.schema.json");

struct Repository {
    fleet: Fleet,
    github: Signer,
}

impl Repository {
    /// Runs a job of the workflow on a checkout with this file. Returns its exit code, output and posted comment.
    async fn run_job(&self, job: &str, event: &str, file: &str) -> (i32, String, String) {
        let checkout = tempfile::tempdir_in(self.fleet.dir()).unwrap();
        fs::write(checkout.path().join("access.toml"), file).unwrap();

        let reference = if event == "push" { "refs/heads/main" } else { "refs/pull/12/merge" };
        let claims = json!({
            "sub": "repo:acme/shop", "repository_id": "4711", "ref": reference, "event_name": event,
            "workflow_ref": format!("acme/shop/.github/workflows/github-access.yml@{reference}"),
        });
        let url = format!("http://{}/token?api-version=2.0", self.github.serve_as_github(claims).await);
        let workspace = checkout.path().to_str().unwrap();
        let runner = Programs::new(checkout.path(), "").with(&[
            ("ACTIONS_ID_TOKEN_REQUEST_URL", &url),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", Signer::RUNNER_TOKEN),
            ("RUNNER_TEMP", workspace),
        ]);

        let variables = [
            ("vars.CINNABAR_CONTROL", &*self.fleet.address("control-1").to_string()),
            ("vars.CINNABAR_CA", &self.fleet.credentials().0),
            ("github.workspace", workspace),
            ("github.token", "token-of-the-job"),
            ("github.event.number", "12"),
        ];
        let gh = r#"gh() { [[ $* == "pr comment 12 --body-file -" && $GH_TOKEN ]] && cat >comment; }"#;
        let run = run_github_job("github-access.yml", job, &runner, &variables, gh).await;

        let comment = fs::read_to_string(checkout.path().join("comment")).unwrap_or_default();
        (run.code, run.stdout + &run.stderr, comment)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guide_plans_on_a_pull_request_and_applies_on_merge() {
    let fleet = Fleet::start(1, 0).await;
    let github = Signer::register(&fleet.cli, "github").await;
    fleet.cli.ok(&["account", "create", "acme"]).await;
    let repository = Repository { fleet, github };
    let cli = &repository.fleet.cli;

    let file = &find_block(GUIDE, "toml");
    let plan = cli.pipe(file.as_bytes(), &["apply", "-f", "-", "--dry-run"]).await;
    assert_eq!(plan.stdout, find_block(GUIDE, "plan").split_once('\n').unwrap().1);
    for command in find_commands(GUIDE, "grants") {
        cli.ok(&Vec::from_iter(command.replace('\'', "").split(' ').skip(1))).await;
    }

    // The first version has a rule, so an administrator applies it.
    let (code, _, comment) = repository.run_job("plan", "pull_request", file).await;
    assert!(code == 0 && comment.contains("    It adds a rule or read grant"), "{comment}");
    let (code, output, _) = repository.run_job("apply", "push", file).await;
    assert!(code == 4 && output.contains("an operator token that never expires"), "{output}");
    assert_eq!(cli.pipe(file.as_bytes(), &["apply", "-f", "-", "--prune"]).await.code, 0);

    // A pull request that edits the workflow still gets only its own login.
    let changed = file.replace("\"reporter\"", "\"deployer\"");
    assert_eq!(repository.run_job("apply", "pull_request", &changed).await.0, 4);

    let (code, _, comment) = repository.run_job("plan", "pull_request", &changed).await;
    assert!(code == 0 && comment.contains("shop-developers will be able to read shop-prod"), "{comment}");
    let (code, output, _) = repository.run_job("apply", "push", &changed).await;
    assert!(code == 0 && output.contains("changes applied: 2"), "{output}");

    let without_rule = format!("{}[end]", changed.split_once("[rules").unwrap().0);
    let (code, _, comment) = repository.run_job("plan", "pull_request", &without_rule).await;
    assert!(code == 0 && comment.contains("needs the role super-administrator for the cluster"), "{comment}");

    let (code, _, comment) = repository.run_job("plan", "pull_request", &file.replace("needs", "neds")).await;
    assert!(code == 2 && comment.contains("access.toml:15: unknown key `neds`"), "{comment}");
}

#[tokio::test(flavor = "multi_thread")]
async fn schema_accepts_the_manuals_files_and_rejects_mistakes() {
    let home = tempfile::tempdir().unwrap();
    let guide = find_block(GUIDE, "toml");
    let files = json!([
        guide,
        find_block(REFERENCE, "toml"),
        guide.replace("needs", "neds"),
        guide.replace("\"admin\"", "\"root\""),
        guide.replace("[end]", ""),
        guide.replace("consumer =", "member = \"a\"\nconsumer ="),
    ]);
    fs::write(home.path().join("files.json"), files.to_string()).unwrap();

    // The library `jsonschema` comes with the validator for Kubernetes manifests.
    let script = format!(
        "import json, jsonschema, tomllib\n\
         schema = json.load(open({SCHEMA:?}))\n\
         jsonschema.Draft7Validator.check_schema(schema)\n\
         print([jsonschema.Draft7Validator(schema).is_valid(tomllib.loads(f)) for f in json.load(open('files.json'))])"
    );
    let run = Programs::new(home.path(), "").python("kubernetes", &script).await;
    assert_eq!(run.stdout.trim(), "[True, True, False, False, False, False]", "{run:?}");
}
