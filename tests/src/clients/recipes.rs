//! Extracts the shell steps from the CI recipes in `deploy/ci`, and runs them against a cluster.

use std::{collections::BTreeMap, fs, path::Path};

use serde_json::json;
use types::prefixes;

use super::{Programs, Signer, Wrangler};
use crate::process::{Cli, Run, binary};

/// Prefix of every secret value in the pipeline. No step may print it.
const VALUE: &str = "s3cret of the pipeline";

type Environment = BTreeMap<String, String>;

#[derive(Debug, PartialEq, Eq)]
struct Step {
    environment: Environment,
    script: String,
}

fn recipe(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("deploy/ci").join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the lines below `heading` that are indented further, without comments.
fn section<'a>(text: &[&'a str], heading: &str) -> Vec<&'a str> {
    let depth = |line: &str| line.len() - line.trim_start().len();
    let at = text.iter().position(|line| line.trim_end() == heading).unwrap_or_else(|| panic!("no {heading:?}"));
    let inside = text[at + 1..].iter().take_while(|line| line.trim().is_empty() || depth(line) > depth(heading));
    inside.copied().filter(|line| !line.trim_start().starts_with('#')).collect()
}

/// Reads lines of the form `NAME: value`.
fn parse_variables(lines: &[&str]) -> Environment {
    let pair = |line: &&str| {
        line.trim().split_once(": ").map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned()))
    };
    lines.iter().filter_map(pair).collect()
}

/// Returns an inline command, or the dedented block scalar if `first` is `|`.
fn script(first: &str, lines: &[&str], indent: usize) -> String {
    if first != "|" {
        return first.to_owned();
    }

    let block =
        lines.iter().take_while(|line| line.trim().is_empty() || line.len() - line.trim_start().len() >= indent);
    block.map(|line| line.get(indent..).unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// Returns the `run` steps of a GitHub Actions job.
fn github(text: &str, job: &str) -> Vec<Step> {
    let lines: Vec<&str> = text.lines().collect();
    let job = section(&lines, &format!("  {job}:"));
    let shared = parse_variables(&section(&job, "    env:"));
    let steps = section(&job, "    steps:");

    let starts: Vec<usize> = (0..steps.len()).filter(|at| steps[*at].starts_with("      - ")).collect();
    let ends = starts.iter().skip(1).copied().chain([steps.len()]);
    let mut found = Vec::new();
    for (start, end) in starts.iter().copied().zip(ends) {
        let step = &steps[start..end];
        let Some((at, first)) =
            step.iter().enumerate().find_map(|(at, line)| Some((at, line.strip_prefix("        run: ")?)))
        else {
            continue;
        };

        let mut environment = shared.clone();
        if step.iter().any(|line| line.trim_end() == "        env:") {
            environment.extend(parse_variables(&section(step, "        env:")));
        }
        found.push(Step { environment, script: script(first, &step[at + 1..], 10) });
    }
    found
}

/// Returns the steps of a GitLab job. `script` and `after_script` each run in one shell, so each is one step.
fn gitlab(text: &str, job: &str) -> Vec<Step> {
    let lines: Vec<&str> = text.lines().collect();
    let job = section(&lines, &format!("{job}:"));
    let environment = parse_variables(&section(&job, "  variables:"));

    let mut steps = Vec::new();
    for heading in ["  script:", "  after_script:"] {
        if !job.iter().any(|line| line.trim_end() == heading) {
            continue;
        }

        let lines = section(&job, heading);
        let commands =
            (0..lines.len()).filter_map(|at| Some(script(lines[at].strip_prefix("    - ")?, &lines[at + 1..], 6)));
        steps.push(Step { environment: environment.clone(), script: commands.collect::<Vec<_>>().join("\n") });
    }
    steps
}

/// Expands variables as the CI system does.
fn expand_variables(text: &str, variables: &Environment) -> String {
    let mut text = text.to_owned();
    for (name, value) in variables {
        text = text.replace(&format!("${{{{ {name} }}}}"), value);
        text = text.replace(&format!("${name}"), value);
    }
    assert!(!text.contains("${{") && !text.starts_with('$'), "nothing gives {text}");
    text
}

/// Runs a job of a GitHub recipe until a step fails, and returns the output of all steps with the last exit code.
/// `variables` are the values of `${{ … }}`, and `prelude` defines shell functions that stand in for programs.
pub async fn run_github_job(
    name: &str,
    job: &str,
    runner: &Programs,
    variables: &[(&str, &str)],
    prelude: &str,
) -> Run {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let mut total = Run { code: 0, stdout: String::new(), stderr: String::new() };

    for step in github(&recipe(name), job) {
        let mut programs = runner.clone();
        for (name, value) in &step.environment {
            programs = programs.with(&[(name, &expand_variables(value, &variables))]);
        }

        let script = format!("cinnabar() {{ '{}' \"$@\"; }}\n{prelude}\n{}", binary().display(), step.script);
        let run = programs.bash(&script).await;
        total = Run { code: run.code, stdout: total.stdout + &run.stdout, stderr: total.stderr + &run.stderr };
        if total.code != 0 {
            break;
        }
    }
    total
}

/// A project whose pipeline writes secrets, and an operator who checks that the secrets arrived.
pub struct Pipeline<'a> {
    operator: &'a Cli,
    /// Extra arguments for the operator's `cinnabar get`.
    get_arguments: Vec<String>,
    ca: String,
    /// Project variables, which are the same for both CI systems.
    settings: Environment,
}

impl<'a> Pipeline<'a> {
    /// Prepares a pipeline that writes to the account's `default` store through `control`, with a role limited to that
    /// store. The operator verifies the secrets by binding them to `worker/web` and running `get` with `get_arguments`.
    pub async fn new(operator: &'a Cli, control: &str, ca: &str, account: &str, get_arguments: &[&str]) -> Self {
        let text = |value: &serde_json::Value| value.as_str().expect("a text").to_owned();
        let store =
            text(&operator.ok(&["--format", "json", "-a", account, "store", "show", "default"]).await.json()["id"]);
        operator.ok(&["role", "grant", "ci", &format!("admin@{account}/{store}")]).await;

        let audience = text(&operator.ok(&["--format", "json", "issuer", "audiences"]).await.json()["login"]);
        let settings = [
            ("CINNABAR_CONTROL", control),
            ("CINNABAR_CA", ca.trim_end()),
            ("CINNABAR_AUDIENCE", &audience),
            ("CLOUDFLARE_ACCOUNT_ID", account),
            ("STORE_ID", &store),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        let get_arguments = get_arguments.iter().map(|word| (*word).to_owned()).collect();
        Self { operator, get_arguments, ca: ca.to_owned(), settings }
    }

    /// Runs the GitHub recipe in `home` once per round. The first round creates the secrets, and later rounds update
    /// them. Panics if a step fails or a lookup does not return the new values.
    pub async fn github(&self, home: &Path, rounds: &[&str]) {
        let text = recipe("github-actions.yml");
        let claims = json!({
            "sub": "repo:acme/shop:ref:refs/heads/main", "repository": "acme/shop", "repository_id": "7",
            "ref": "refs/heads/main", "event_name": "push", "run_id": "4711",
            "workflow_ref": "acme/shop/.github/workflows/github-actions.yml@refs/heads/main",
        });

        let service = self.register_issuer(&text, "github").await.serve_as_github(claims).await;
        let job_environment: Environment = [
            ("ACTIONS_ID_TOKEN_REQUEST_URL".to_owned(), format!("http://{service}/token?api-version=2.0")),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN".to_owned(), Signer::RUNNER_TOKEN.to_owned()),
        ]
        .into();

        for round in rounds {
            let mut variables: Environment =
                self.settings.iter().map(|(name, value)| (format!("vars.{name}"), value.clone())).collect();
            variables.insert("github.workspace".into(), home.display().to_string());
            variables.insert("secrets.API_KEY_VALUE".into(), format!("{VALUE} {round}"));
            variables.insert("secrets.DEV_VARS".into(), format!("# ours\nFIRST='{VALUE} {round}'\nSECOND=x"));

            for job in ["wrangler", "cinnabar"] {
                self.run(home, &github(&text, job), &job_environment, &variables).await;
            }
            self.assert_written(round).await;
        }

        assert!(!home.join(".cinnabar-ci").exists(), "the token is forgotten");
    }

    /// Like [`github`](Self::github), for the GitLab recipe.
    pub async fn gitlab(&self, home: &Path, rounds: &[&str]) {
        let text = recipe("gitlab-ci.yml");
        let signer = self.register_issuer(&text, "gitlab").await;
        let claims = json!({
            "sub": "project_path:acme/shop:ref_type:branch:ref:main", "project_path": "acme/shop", "project_id": "7",
            "ref_path": "refs/heads/main", "ref": "main", "job_id": "4712",
            "pipeline_source": "push", "ref_protected": "true",
        });

        let ca = home.with_extension("ca");
        let vars = home.with_extension("vars");
        let display = |path: &Path| path.display().to_string();
        fs::write(&ca, &self.ca).unwrap();

        for round in rounds {
            fs::write(&vars, format!("FIRST='{VALUE} {round}'\nSECOND=x\n")).unwrap();
            // GitLab gives all variables of the project to every job.
            let mut job_environment = self.settings.clone();
            let files = [
                ("CINNABAR_CA_FILE", display(&ca)),
                ("DEV_VARS_FILE", display(&vars)),
                ("CI_PROJECT_DIR", display(home)),
            ];
            job_environment.extend(files.map(|(name, value)| (name.to_owned(), value)));
            job_environment.insert("API_KEY_VALUE".into(), format!("{VALUE} {round}"));

            let mut variables = job_environment.clone();
            // Remove `CINNABAR_CA`, or it would also be substituted into the start of `$CINNABAR_CA_FILE`.
            variables.remove("CINNABAR_CA");

            for job in ["wrangler", "cinnabar"] {
                job_environment
                    .insert("CINNABAR_ID_TOKEN".into(), signer.sign(&self.settings["CINNABAR_AUDIENCE"], &claims));
                self.run(home, &gitlab(&text, job), &job_environment, &variables).await;
            }
            self.assert_written(round).await;
        }

        assert!(!home.join(".cinnabar-ci").exists(), "the token is forgotten");
        fs::remove_file(&vars).unwrap();
    }

    /// Creates the issuer, and the rule from the recipe's header comment, for project id 7.
    async fn register_issuer(&self, recipe: &str, preset: &str) -> Signer {
        let signer = Signer::register(self.operator, preset).await;
        let rule = recipe
            .lines()
            .find_map(|line| line.strip_prefix("#   cinnabar issuer rule "))
            .expect("a rule")
            .replace("=ID", "=7")
            .replace("OWNER/NAME", "acme/shop");
        self.operator.ok(&["issuer", "rule"].into_iter().chain(rule.split(' ')).collect::<Vec<_>>()).await;
        signer
    }

    /// Checks that a lookup returns the values of this round.
    async fn assert_written(&self, round: &str) {
        for binding in ["API_KEY", "FIRST"] {
            self.operator.ok(&["consumer", "bind", "worker/web", binding, "--wait"]).await;
            let get_arguments = self.get_arguments.iter().map(String::as_str);
            let get: Vec<&str> = ["get", "worker/web", binding, "--raw"].into_iter().chain(get_arguments).collect();
            assert_eq!(self.operator.ok(&get).await.stdout, format!("{VALUE} {round}"), "{binding}");
            self.operator.ok(&["consumer", "unbind", "worker/web", binding]).await;
        }
    }

    /// Runs each step in a shell of its own. As in a CI system, the shell stops at the first command that fails.
    async fn run(&self, home: &Path, steps: &[Step], job_environment: &Environment, variables: &Environment) {
        assert!(!steps.is_empty());
        let prelude = format!("npm() {{ [[ $* == ci ]]; }}\ncinnabar() {{ '{}' \"$@\"; }}\n", binary().display());

        for step in steps {
            let own = step.environment.iter().map(|(name, value)| (name.clone(), expand_variables(value, variables)));
            let environment: Environment = job_environment.clone().into_iter().chain(own).collect();
            let pairs: Vec<_> = environment.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            let programs = Programs::new(home, &self.ca).with(&pairs);

            let run = programs.shell(&Wrangler::Old.call(), b"", &format!("{prelude}{}", step.script)).await;
            let output = format!("{}{}", run.stdout, run.stderr);
            assert_eq!(run.code, 0, "{}\n{output}", step.script);

            assert!(
                [VALUE, prefixes::OPERATOR_TOKEN, prefixes::SIGNED_TOKEN].iter().all(|secret| !output.contains(secret)),
                "{}",
                step.script
            );
            assert!(
                !step.script.contains("${{"),
                "settings must be passed in the environment, not interpolated into a script"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Because both recipes make the same calls, the end-to-end test needs to check updates with only one of them.
    #[test]
    fn recipes_call_wrangler_in_the_same_way() {
        let github = github(&recipe("github-actions.yml"), "wrangler");
        let gitlab = gitlab(&recipe("gitlab-ci.yml"), "wrangler");
        let calls = |steps: &[Step]| steps.iter().map(|step| step.script.matches("wrangler").count()).sum::<usize>();
        let script = github.iter().find(|step| step.script.contains("wrangler")).unwrap();

        assert!(gitlab[0].script.contains(script.script.trim()), "{}\n{}", gitlab[0].script, script.script);
        assert_eq!(calls(&github), calls(&gitlab));
    }

    #[test]
    fn recipe_parser_extracts_complete_shell_steps() {
        let text = "jobs:\n  a:\n    env:\n      A: \"1\"\n    steps:\n      - uses: x\n      - name: n\n        \
             env:\n          B: 2\n        run: |\n          one \\\n            two\n          three\n\n      - \
             run: no\n      - name: m\n        run: four\n  b:\n    steps:\n";
        let env = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<Environment>()
        };

        let steps = github(text, "a");
        assert_eq!(
            steps[0],
            Step { environment: env(&[("A", "1"), ("B", "2")]), script: "one \\\n  two\nthree\n".into() }
        );
        assert_eq!(steps.last(), Some(&Step { environment: env(&[("A", "1")]), script: "four".into() }));

        let text = "a:\n  variables:\n    A: 1\n  script:\n    - one\n    # why\n    - |\n      two\n        \
             three\n    - four\nb:\n";
        assert_eq!(
            gitlab(text, "a"),
            [Step { environment: env(&[("A", "1")]), script: "one\ntwo\n  three\nfour".into() }]
        );
    }
}
