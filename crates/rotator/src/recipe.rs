//! Runs a group's recipe with the verbs `create`, `test`, `list` and `revoke`. `docs/reference/rotator.md` has the
//! contract. A password is passed only on stdin, and is masked in errors.

use std::{collections::BTreeMap, time::Duration};

use runtime::{OsEntropy, subprocess};
use tokio::{process::Command, time::timeout};
use types::to_hex;
use zeroize::Zeroizing;

use crate::{config::RotateGroup, error::RotatorError, pause};

const OUTPUT_BYTES_MAX: usize = types::VALUE_BYTES_MAX;
const SUFFIX_BYTES: usize = 6;

pub(crate) type Users = BTreeMap<String, ListedUser>;

#[derive(Default)]
pub(crate) struct ListedUser {
    pub(crate) has_sessions: bool,
    /// The user exists on only some of the database's nodes.
    pub(crate) is_partial: bool,
}

pub(crate) struct Recipe<'a> {
    pub(crate) group: &'a RotateGroup,
    pub(crate) time_limit: Duration,
    /// Whether the rotation is urgent. The recipe may then skip database replicas, so its listing may omit sessions.
    pub(crate) is_urgent: bool,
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

    /// Creates and tests a user, and returns its password.
    pub(crate) async fn create(&self, user: &str) -> Result<Zeroizing<String>, RotatorError> {
        if self.group.command.is_empty() {
            return Ok(to_hex(&OsEntropy::bytes::<32>()).into());
        }

        // The suffix satisfies password policies, and needs no escaping in a URL.
        let offered = Zeroizing::new(format!("{}-Aa1", to_hex(&OsEntropy::bytes::<20>())));
        let printed = self.run("create", Some(user), &offered).await?;
        let password = choose_password(offered, printed);

        self.test_until_ready(user, &password).await?;
        Ok(password)
    }

    /// Retries the test with backoff. At the time limit, returns the error of the last completed attempt.
    async fn test_until_ready(&self, user: &str, password: &str) -> Result<(), RotatorError> {
        let mut last_error = RotatorError::RecipeTimeout { verb: "test" };
        let attempts = async {
            let mut delay = Duration::from_millis(250);
            while let Err(error) = self.test(user, password).await {
                last_error = error;
                pause(delay).await;
                delay = (delay * 2).min(Duration::from_secs(10));
            }
        };

        let finished = timeout(self.time_limit, attempts).await;
        finished.map_err(|_| last_error)
    }

    async fn test(&self, user: &str, password: &str) -> Result<(), RotatorError> {
        self.run("test", Some(user), password).await?;

        // Check that `list` includes the new user, which would otherwise count as missing and be replaced endlessly.
        if !self.is_listed(user).await? {
            return Err(RotatorError::NewUserNotListed);
        }
        Ok(())
    }

    pub(crate) async fn is_listed(&self, user: &str) -> Result<bool, RotatorError> {
        Ok(self.list().await?.is_some_and(|users| users.contains_key(user)))
    }

    /// Lists the database's users. Returns `None` if the group has no recipe and only rotates a random value.
    pub(crate) async fn list(&self) -> Result<Option<Users>, RotatorError> {
        if self.group.command.is_empty() {
            return Ok(None);
        }

        let output = self.run("list", None, "").await?;
        parse_users(&output).map(Some)
    }

    pub(crate) async fn revoke(&self, user: &str) -> Result<(), RotatorError> {
        self.run("revoke", Some(user), "").await.map(drop)
    }

    /// Runs the recipe with `password` on stdin, and returns its trimmed stdout.
    async fn run(
        &self,
        verb: &'static str,
        user: Option<&str>,
        password: &str,
    ) -> Result<Zeroizing<String>, RotatorError> {
        let Some((program, arguments)) = self.group.command.split_first() else {
            return Ok(Zeroizing::default());
        };

        let mut command = Command::new(program);
        command.args(arguments).arg(verb).args(user);
        self.set_environment(&mut command);
        let child = subprocess::spawn(&mut command)
            .map_err(|error| RotatorError::RecipeSpawn { program: program.clone(), cause: error.to_string() })?;

        let input = Zeroizing::new(format!("{password}\n"));
        let exchange = subprocess::exchange(child, input.as_bytes(), OUTPUT_BYTES_MAX);
        let (status, stdout, stderr) = timeout(self.time_limit, exchange)
            .await
            .map_err(|_| RotatorError::RecipeTimeout { verb })?
            .map_err(|error| RotatorError::RecipeIo { verb, cause: error.to_string() })?;

        let stdout = std::str::from_utf8(&stdout).map_err(|_| RotatorError::OutputNotText { verb })?.trim();
        if status.success() {
            return Ok(stdout.to_owned().into());
        }

        let mut stderr = String::from_utf8_lossy(&stderr).into_owned();
        mask_secret(&mut stderr, password);
        if verb == "create" {
            // Also mask the text from stdout, because the recipe may have printed its own password there before it
            // failed.
            mask_secret(&mut stderr, stdout);
        }
        Err(RotatorError::RecipeExit { verb, status, stderr: summarize_stderr(&stderr) })
    }

    /// Sets the recipe's environment variables. The group's `env` setting can override all of them except
    /// `ROTATOR_PREFIX`.
    fn set_environment(&self, command: &mut Command) {
        let url = self.group.values.values().find_map(|template| split_url(template)).unwrap_or_default();
        command
            .envs(["URL_HOST", "URL_PORT", "URL_DATABASE"].into_iter().zip(url))
            .env("ROTATOR_URGENT", if self.is_urgent { "1" } else { "" })
            .envs(&self.group.env)
            .env("ROTATOR_PREFIX", &self.group.prefix);
    }
}

/// Returns the password that the recipe printed, such as a provider's API key. If the recipe printed nothing, returns
/// the password that the rotator generated.
fn choose_password(offered: Zeroizing<String>, printed: Zeroizing<String>) -> Zeroizing<String> {
    if printed.is_empty() { offered } else { printed }
}

/// Parses lines of the form `USER [SESSIONS] [partial]`, and merges those that name the same user.
fn parse_users(output: &str) -> Result<Users, RotatorError> {
    let mut users = Users::new();
    for line in output.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let is_partial = line.ends_with(" partial");
        let line = line.strip_suffix(" partial").unwrap_or(line);
        let (user, sessions) = line.rsplit_once([' ', '\t']).unwrap_or((line, "0"));
        let sessions: u64 = sessions.parse().map_err(|_| RotatorError::MalformedList)?;

        let listed = users.entry(user.trim_end().to_owned()).or_default();
        listed.has_sessions |= sessions > 0;
        listed.is_partial |= is_partial;
    }
    Ok(users)
}

fn mask_secret(text: &mut String, secret: &str) {
    for line in secret.lines().map(str::trim) {
        if line.len() > 3 {
            *text = text.replace(line, "***");
        }
    }
}

/// Returns the last two lines, because database clients often follow an error with a line of hints.
fn summarize_stderr(stderr: &str) -> String {
    let mut lines: Vec<_> =
        stderr.lines().rev().filter_map(|line| subprocess::last_line(line.as_bytes())).take(2).collect();
    lines.reverse();
    lines.join(" ")
}

/// Returns the host, port and database of a plain URL, so that a recipe can test what will be published.
fn split_url(template: &str) -> Option<[&str; 3]> {
    let target = template.split_once("://{user}:{password}@")?.1.split('?').next()?;
    let (address, database) = target.split_once('/').unwrap_or((target, ""));
    let (host, port) = address.split_once(':').unwrap_or((address, ""));

    let is_plain = target.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte));
    is_plain.then_some([host, port, database])
}
