//! Runs a group's recipe. `docs/reference/rotator.md` has the contract. A password is never an argument, and is masked
//! in errors.

use std::{collections::BTreeSet, time::Duration};

use runtime::{
    OsEntropy,
    child::{self, Role},
    subprocess,
};
use tokio::time::timeout;
use types::to_hex;
use zeroize::Zeroizing;

use crate::{config::RotateGroup, error::RotatorError, listing::Listing, pause, template};

const OUTPUT_BYTES_MAX: usize = types::VALUE_BYTES_MAX;
const SUFFIX_BYTES: usize = 6;
const URL_VARIABLES: [&str; 3] = ["URL_HOST", "URL_PORT", "URL_DATABASE"];

#[derive(Clone, Copy)]
pub(crate) struct Recipe<'a> {
    pub(crate) group: &'a RotateGroup,
    pub(crate) time_limit: Duration,
    /// Whether the rotation is urgent. The recipe may then skip database replicas, so its listing may omit sessions.
    pub(crate) is_urgent: bool,
}

/// One run of the recipe.
#[derive(Clone, Copy, Default)]
struct Invocation<'a> {
    verb: &'static str,
    user: Option<&'a str>,
    password: &'a str,
    /// For `test`, the template of the value to test.
    template: Option<&'a str>,
    /// For `list`, how long it may sample sessions.
    sample_time: Duration,
}

/// What a successful run has printed.
#[derive(Default)]
struct Printed {
    stdout: Zeroizing<String>,
    warnings: Vec<String>,
    unwatched: Vec<String>,
}

pub(crate) struct NewLogin {
    pub(crate) password: Zeroizing<String>,
    /// What the recipe could not test.
    pub(crate) warnings: Vec<String>,
}

impl Recipe<'_> {
    pub(crate) fn name_new_user(&self) -> String {
        format!("{}_{}", self.group.prefix, to_hex(&OsEntropy::bytes::<SUFFIX_BYTES>()))
    }

    pub(crate) fn is_own_name(&self, user: &str) -> bool {
        user.rsplit_once('_').is_some_and(|(prefix, suffix)| {
            prefix == self.group.prefix
                && suffix.len() == 2 * SUFFIX_BYTES
                && suffix.bytes().all(|digit| digit.is_ascii_hexdigit())
        })
    }

    pub(crate) async fn create_and_test(&self, user: &str) -> Result<NewLogin, RotatorError> {
        if self.group.command.is_empty() {
            return Ok(NewLogin { password: to_hex(&OsEntropy::bytes::<32>()).into(), warnings: Vec::new() });
        }

        // The suffix satisfies password policies, and needs no escaping in a URL.
        let offered = Zeroizing::new(format!("{}-Aa1", to_hex(&OsEntropy::bytes::<20>())));
        let create = Invocation { verb: "create", user: Some(user), password: &offered, ..Invocation::default() };
        let printed = self.run(create).await?;
        let password = choose_password(offered, printed.stdout);

        let warnings = self.test_until_ready(user, &password).await?;
        Ok(NewLogin { password, warnings })
    }

    /// Retries the test with backoff. At the time limit, returns the error of the last completed attempt.
    async fn test_until_ready(&self, user: &str, password: &str) -> Result<Vec<String>, RotatorError> {
        let mut last_error = RotatorError::RecipeTimeout { verb: "test" };
        let attempts = async {
            let mut delay = Duration::from_millis(250);
            loop {
                match self.test(user, password).await {
                    Ok(warnings) => return warnings,
                    Err(error) => last_error = error,
                }
                pause(delay).await;
                delay = (delay * 2).min(Duration::from_secs(10));
            }
        };

        let finished = timeout(self.time_limit, attempts).await;
        finished.map_err(|_| last_error)
    }

    /// Tests each value that will be published, and returns the recipe's warnings.
    async fn test(&self, user: &str, password: &str) -> Result<Vec<String>, RotatorError> {
        let test = Invocation { verb: "test", user: Some(user), password, ..Invocation::default() };
        // An operator who overrides the URL's parts has a rotator that cannot use the value's own address.
        let is_overridden = URL_VARIABLES.iter().any(|name| self.group.env.contains_key(*name));
        let values = self.group.values.iter();
        let values: Vec<_> =
            values.filter(|(_, template)| template::needs_own_test(template) && !is_overridden).collect();

        let mut warnings = Vec::new();
        if values.is_empty() {
            warnings = self.run(test).await?.warnings;
        }
        for (secret, template) in values {
            let printed = self.run(Invocation { template: Some(template), ..test }).await?;
            warnings.extend(printed.warnings.iter().map(|warning| format!("{secret}: {warning}")));
        }

        // Check that `list` includes the new user, which would otherwise count as missing and be replaced endlessly.
        if !self.is_listed(user).await? {
            return Err(RotatorError::NewUserNotListed);
        }
        Ok(warnings)
    }

    pub(crate) async fn is_listed(&self, user: &str) -> Result<bool, RotatorError> {
        Ok(self.list().await?.is_some_and(|listing| listing.contains(user)))
    }

    /// Lists the database's users. Returns `None` if the group has no recipe and only rotates a random value.
    pub(crate) async fn list(&self) -> Result<Option<Listing>, RotatorError> {
        self.sample(Duration::ZERO).await
    }

    /// Like [`Self::list`], but lets the recipe look for sessions for up to `sample_time`.
    pub(crate) async fn sample(&self, sample_time: Duration) -> Result<Option<Listing>, RotatorError> {
        if self.group.command.is_empty() {
            return Ok(None);
        }

        let printed = self.run(Invocation { verb: "list", sample_time, ..Invocation::default() }).await?;
        let reasons: BTreeSet<_> = printed.unwatched.into_iter().collect();
        let unwatched = Vec::from_iter(reasons).join("; ");
        Ok(Some(Listing { unwatched, ..Listing::parse(&printed.stdout)? }))
    }

    pub(crate) async fn check(&self) -> Result<(), RotatorError> {
        self.run(Invocation { verb: "check", ..Invocation::default() }).await.map(drop)
    }

    /// Runs `lock`, `unlock` or `revoke`.
    pub(crate) async fn change_user(&self, verb: &'static str, user: &str) -> Result<(), RotatorError> {
        self.run(Invocation { verb, user: Some(user), ..Invocation::default() }).await.map(drop)
    }

    /// Runs the recipe with the password on stdin.
    async fn run(&self, invocation: Invocation<'_>) -> Result<Printed, RotatorError> {
        let Invocation { verb, user, password, .. } = invocation;
        let Some((program, arguments)) = self.group.command.split_first() else { return Ok(Printed::default()) };

        let child = child::prepare(program, Role::Confidential, self.list_variables(invocation))
            .and_then(|mut command| {
                command.args(arguments).arg(verb).args(user);
                subprocess::spawn(command)
            })
            .map_err(|error| RotatorError::RecipeSpawn { program: program.clone(), cause: error.to_string() })?;

        let input = Zeroizing::new(format!("{password}\n"));
        let exchange = subprocess::exchange(child, input.as_bytes(), OUTPUT_BYTES_MAX);
        let (status, stdout, stderr) = timeout(self.time_limit, exchange)
            .await
            .map_err(|_| RotatorError::RecipeTimeout { verb })?
            .map_err(|error| RotatorError::RecipeIo { verb, cause: error.to_string() })?;

        let stdout = std::str::from_utf8(&stdout).map_err(|_| RotatorError::OutputNotText { verb })?.trim();
        let mut stderr = String::from_utf8_lossy(&stderr).into_owned();
        mask_secret(&mut stderr, password);
        if verb == "create" {
            // Also mask the text from stdout, because the recipe may have printed its own password there before it
            // failed.
            mask_secret(&mut stderr, stdout);
        }

        if status.success() {
            return Ok(Printed {
                stdout: stdout.to_owned().into(),
                warnings: find_marked_lines(&stderr, "warning: "),
                unwatched: find_marked_lines(&stderr, "unwatched: "),
            });
        }
        let problem = find_marked_lines(&stderr, "problem: ").pop();
        Err(RotatorError::RecipeExit { verb, status, problem, stderr: summarize_stderr(&stderr) })
    }

    /// Lists the servers at which services use the values. `URL_HOST` replaces those that the rotator cannot reach.
    fn list_servers(&self) -> String {
        let env = &self.group.env;
        match env.get("URL_HOST").map(String::as_str) {
            Some("") => String::new(),
            Some(host) => {
                let url = self.group.values.values().find_map(|template| template::split_url(template));
                let port = env.get("URL_PORT").map(String::as_str).or(url.map(|[_, port, _]| port));
                format!("{host}:{}", port.unwrap_or_default())
            }
            None => {
                let servers = template::list_servers(&self.group.values).into_iter();
                let replace_port = |server: String| match (server.rsplit_once(':'), env.get("URL_PORT")) {
                    (Some((host, _)), Some(port)) => format!("{host}:{port}"),
                    _ => server,
                };
                servers.map(replace_port).collect::<Vec<_>>().join(" ")
            }
        }
    }

    /// Lists the recipe's environment variables. The group's `env` setting can override those before it.
    fn list_variables(&self, invocation: Invocation<'_>) -> Vec<(&str, String)> {
        let url = match invocation.template {
            Some(template) => template::split_url(template),
            None => self.group.values.values().find_map(|template| template::split_url(template)),
        };
        let Invocation { user, password, .. } = invocation;
        let value = template::fill(invocation.template.unwrap_or_default(), user.unwrap_or_default(), password);

        let mut variables: Vec<_> = URL_VARIABLES.into_iter().zip(url.unwrap_or_default().map(str::to_owned)).collect();
        variables.push(("ROTATOR_URGENT", if self.is_urgent { "1" } else { "" }.to_owned()));
        variables.push(("ROTATOR_SERVERS", self.list_servers()));
        variables.extend(self.group.env.iter().map(|(name, value)| (name.as_str(), value.clone())));
        variables.extend([
            ("ROTATOR_PREFIX", self.group.prefix.clone()),
            ("ROTATOR_ORIGINAL_USER", self.group.original_user.clone().unwrap_or_default()),
            ("ROTATOR_VALUE", value.to_string()),
            ("ROTATOR_WATCH", invocation.sample_time.as_secs().to_string()),
        ]);
        variables
    }
}

/// Returns the password that the recipe printed, such as a provider's API key. If the recipe printed nothing, returns
/// the password that the rotator generated.
fn choose_password(offered: Zeroizing<String>, printed: Zeroizing<String>) -> Zeroizing<String> {
    if printed.is_empty() { offered } else { printed }
}

/// Returns the rest of each line that starts with `mark`.
fn find_marked_lines(stderr: &str, mark: &str) -> Vec<String> {
    stderr.lines().filter_map(|line| subprocess::last_line(line.strip_prefix(mark)?.as_bytes())).collect()
}

fn mask_secret(text: &mut String, secret: &str) {
    for line in secret.lines().map(str::trim) {
        if line.len() > 3 {
            *text = text.replace(line, "***");
        }
    }
}

/// Returns the first error and the last two lines. Database clients often follow an error with a line of hints, or
/// with its consequences.
fn summarize_stderr(stderr: &str) -> String {
    let lines: Vec<_> = stderr.lines().filter_map(|line| subprocess::last_line(line.as_bytes())).collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(2));
    let is_error = |line: &&String| ["error", "fatal"].iter().any(|word| line.to_ascii_lowercase().contains(word));

    let kept: Vec<_> = earlier.iter().find(is_error).into_iter().chain(last).map(String::as_str).collect();
    kept.join(" ").replace("problem: ", "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_keeps_the_cause_of_a_lost_connection() {
        let stderr = "NOTICE: one\nFATAL: transaction timeout\nserver closed\n\nbefore or while\nconnection was lost\n";
        assert_eq!(summarize_stderr(stderr), "FATAL: transaction timeout before or while connection was lost");
    }
}
