//! Takes the shell steps out of the recipes for CI systems in `deploy/ci`, and runs them against a cluster.

use std::{collections::BTreeMap, fs, path::Path};

use serde_json::json;
use types::prefixes;

use super::{Programs, Signer, Wrangler};
use crate::process::{Cli, binary};

/// Every secret value of the pipeline begins with this. No step may print it.
const VALUE: &str = "s3cret of the pipeline";

type Environment = BTreeMap<String, String>;

/// A step of a recipe: its script, and the variables in the script's environment.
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
fn below<'a>(text: &[&'a str], heading: &str) -> Vec<&'a str> {
    let depth = |line: &str| line.len() - line.trim_start().len();
    let at = text.iter().position(|line| line.trim_end() == heading).unwrap_or_else(|| panic!("no {heading:?}"));
    let inside = text[at + 1..].iter().take_while(|line| line.trim().is_empty() || depth(line) > depth(heading));
    inside.copied().filter(|line| !line.trim_start().starts_with('#')).collect()
}

/// Reads lines of the form `NAME: value`.
fn map(lines: &[&str]) -> Environment {
    let pair = |line: &&str| {
        line.trim().split_once(": ").map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned()))
    };
    lines.iter().filter_map(pair).collect()
}

/// Returns a command of one line, or the block below a `|` without its indentation.
fn script(first: &str, lines: &[&str], indent: usize) -> String {
    if first != "|" {
        return first.to_owned();
    }
    let block =
        lines.iter().take_while(|line| line.trim().is_empty() || line.len() - line.trim_start().len() >= indent);
    block.map(|line| line.get(indent..).unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// Returns the steps of a job for GitHub that run a script.
fn github(text: &str, job: &str) -> Vec<Step> {
    let lines: Vec<&str> = text.lines().collect();
    let job = below(&lines, &format!("  {job}:"));
    let shared = map(&below(&job, "    env:"));
    let steps = below(&job, "    steps:");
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
            environment.extend(map(&below(step, "        env:")));
        }
        found.push(Step { environment, script: script(first, &step[at + 1..], 10) });
    }
    found
}

/// Returns the commands of a job for GitLab. `script` and `after_script` run in a shell each, so each is one step.
fn gitlab(text: &str, job: &str) -> Vec<Step> {
    let lines: Vec<&str> = text.lines().collect();
    let job = below(&lines, &format!("{job}:"));
    let environment = map(&below(&job, "  variables:"));
    let lists = ["  script:", "  after_script:"];
    let written = lists.iter().filter(|list| job.iter().any(|line| line.trim_end() == **list));
    written
        .map(|list| {
            let lines = below(&job, list);
            let commands =
                (0..lines.len()).filter_map(|at| Some(script(lines[at].strip_prefix("    - ")?, &lines[at + 1..], 6)));
            Step { environment: environment.clone(), script: commands.collect::<Vec<_>>().join("\n") }
        })
        .collect()
}

/// Replaces variables by their values, as the CI system does.
fn filled(text: &str, known: &Environment) -> String {
    let mut text = text.to_owned();
    for (name, value) in known {
        text = text.replace(&format!("${{{{ {name} }}}}"), value);
        text = text.replace(&format!("${name}"), value);
    }
    assert!(!text.contains("${{") && !text.starts_with('$'), "nothing gives {text}");
    text
}

/// A project whose pipeline writes secrets, and an operator who checks that the secrets arrived.
pub struct Pipeline<'a> {
    operator: &'a Cli,
    /// More arguments for the operator's `cinnabar get`.
    reading: Vec<String>,
    ca: String,
    /// The settings that a user gives to both CI systems.
    settings: Environment,
}

impl<'a> Pipeline<'a> {
    /// Prepares a pipeline that writes to the store `default` of the account, with a role for this store alone. The
    /// pipeline calls the node `control`. The operator binds the secrets to `worker/web` and reads them with `get` and
    /// the arguments `reading`.
    pub async fn new(operator: &'a Cli, (control, ca): (&str, &str), account: &str, reading: &[&str]) -> Self {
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
        let reading = reading.iter().map(|word| (*word).to_owned()).collect();
        Self { operator, reading, ca: ca.to_owned(), settings }
    }

    /// Runs the recipe for GitHub once for each round, in the directory `home`. The first round creates the secrets,
    /// and later ones set them again. It panics if a step fails, or if the new values do not arrive.
    pub async fn github(&self, home: &Path, rounds: &[&str]) {
        let text = recipe("github-actions.yml");
        let claims = json!({
            "sub": "repo:acme/shop:ref:refs/heads/main", "repository": "acme/shop", "repository_id": "7", "ref": "refs/heads/main",
            "event_name": "push", "run_id": "4711",
        });
        let service = self.trust(&text, "github").await.serve_as_github(claims).await;
        let outer: Environment = [
            ("ACTIONS_ID_TOKEN_REQUEST_URL".to_owned(), format!("http://{service}/token?api-version=2.0")),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN".to_owned(), Signer::RUNNER_TOKEN.to_owned()),
        ]
        .into();
        for round in rounds {
            let mut known: Environment =
                self.settings.iter().map(|(name, value)| (format!("vars.{name}"), value.clone())).collect();
            known.insert("github.workspace".into(), home.display().to_string());
            known.insert("secrets.API_KEY_VALUE".into(), format!("{VALUE} {round}"));
            known.insert("secrets.DEV_VARS".into(), format!("# ours\nFIRST='{VALUE} {round}'\nSECOND=x"));
            for job in ["wrangler", "cinnabar"] {
                self.run(home, &github(&text, job), &outer, &known).await;
            }
            self.written(round).await;
        }
        assert!(!home.join(".cinnabar-ci").exists(), "the token is forgotten");
    }

    /// Does the same with the recipe for GitLab.
    pub async fn gitlab(&self, home: &Path, rounds: &[&str]) {
        let text = recipe("gitlab-ci.yml");
        let signer = self.trust(&text, "gitlab").await;
        let claims = json!({
            "sub": "project_path:acme/shop:ref_type:branch:ref:main", "project_path": "acme/shop", "project_id": "7",
            "ref_path": "refs/heads/main", "ref": "main", "job_id": "4712",
        });
        let ca = home.with_extension("ca");
        let vars = home.with_extension("vars");
        let shown = |path: &Path| path.display().to_string();
        fs::write(&ca, &self.ca).unwrap();
        for round in rounds {
            fs::write(&vars, format!("FIRST='{VALUE} {round}'\nSECOND=x\n")).unwrap();
            // GitLab gives all variables of the project to every job.
            let mut outer = self.settings.clone();
            let files =
                [("CINNABAR_CA_FILE", shown(&ca)), ("DEV_VARS_FILE", shown(&vars)), ("CI_PROJECT_DIR", shown(home))];
            outer.extend(files.map(|(name, value)| (name.to_owned(), value)));
            outer.insert("API_KEY_VALUE".into(), format!("{VALUE} {round}"));
            let mut known = outer.clone();
            // Otherwise `$CINNABAR_CA` would also be replaced at the beginning of `$CINNABAR_CA_FILE`.
            known.remove("CINNABAR_CA");
            for job in ["wrangler", "cinnabar"] {
                outer.insert("CINNABAR_ID_TOKEN".into(), signer.sign(&self.settings["CINNABAR_AUDIENCE"], &claims));
                self.run(home, &gitlab(&text, job), &outer, &known).await;
            }
            self.written(round).await;
        }
        assert!(!home.join(".cinnabar-ci").exists(), "the token is forgotten");
        fs::remove_file(&vars).unwrap();
    }

    /// Creates the issuer, and the rule that the comment of the recipe shows, for the project with the id 7.
    async fn trust(&self, recipe: &str, preset: &str) -> Signer {
        let signer = Signer::register(self.operator, preset).await;
        let rule = recipe
            .lines()
            .find_map(|line| line.strip_prefix("#   cinnabar issuer rule "))
            .expect("a rule")
            .replace("=ID", "=7");
        self.operator.ok(&["issuer", "rule"].into_iter().chain(rule.split(' ')).collect::<Vec<_>>()).await;
        signer
    }

    /// Checks that a lookup returns the values of this round.
    async fn written(&self, round: &str) {
        for binding in ["API_KEY", "FIRST"] {
            self.operator.ok(&["bind", "worker/web", binding, "--wait"]).await;
            let reading = self.reading.iter().map(String::as_str);
            let get: Vec<&str> = ["get", "worker/web", binding, "--raw"].into_iter().chain(reading).collect();
            assert_eq!(self.operator.ok(&get).await.stdout, format!("{VALUE} {round}"), "{binding}");
            self.operator.ok(&["unbind", "worker/web", binding]).await;
        }
    }

    /// Runs each step in a shell of its own. As in a CI system, the shell stops at the first command that fails.
    async fn run(&self, home: &Path, steps: &[Step], outer: &Environment, known: &Environment) {
        assert!(!steps.is_empty());
        let prelude = format!("npm() {{ [[ $* == ci ]]; }}\ncinnabar() {{ '{}' \"$@\"; }}\n", binary().display());
        for step in steps {
            let own = step.environment.iter().map(|(name, value)| (name.clone(), filled(value, known)));
            let environment: Environment = outer.clone().into_iter().chain(own).collect();
            let pairs: Vec<_> = environment.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            let programs = Programs::new(home, &self.ca).with(&pairs);
            let run = programs.shell(&Wrangler::Old.call(), b"", &format!("{prelude}{}", step.script)).await;
            let said = format!("{}{}", run.stdout, run.stderr);
            assert_eq!(run.code, 0, "{}\n{said}", step.script);
            assert!(
                [VALUE, prefixes::OPERATOR_TOKEN, prefixes::SIGNED_TOKEN].iter().all(|secret| !said.contains(secret)),
                "{}",
                step.script
            );
            assert!(
                !step.script.contains("${{"),
                "what is a setting comes by the environment, never as a part of a script"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Because of this, it is enough to run several rounds of only one recipe.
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
    fn steps_are_found_whole() {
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
        let text = "a:\n  variables:\n    A: 1\n  script:\n    - one\n    # why\n    - |\n      two\n        three\n    \
             - four\nb:\n";
        assert_eq!(
            gitlab(text, "a"),
            [Step { environment: env(&[("A", "1")]), script: "one\ntwo\n  three\nfour".into() }]
        );
    }
}
