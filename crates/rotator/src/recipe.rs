//! Runs a group's recipe with the verbs `create`, `test`, `list` and `revoke`. `docs/reference/rotator.md` has the
//! contract. A password is passed only on stdin, and is masked in errors.

use std::{collections::BTreeMap, time::Duration};

use runtime::{OsEntropy, subprocess};
use tokio::{process::Command, time::timeout};
use types::to_hex;
use zeroize::Zeroizing;

use crate::{config::RotateGroup, pause};

const OUTPUT_BYTES_MAX: usize = types::VALUE_BYTES_MAX;
const SUFFIX_BYTES: usize = 6;

pub(crate) type Users = BTreeMap<String, ListedUser>;

#[derive(Default)]
pub(crate) struct ListedUser {
    pub(crate) has_sessions: bool,
    /// Only some nodes of the database have it.
    pub(crate) is_partial: bool,
}

pub(crate) struct Recipe<'a> {
    pub(crate) group: &'a RotateGroup,
    pub(crate) time_limit: Duration,
    /// The recipe may skip replicas, so it may not list all sessions.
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
    pub(crate) async fn create(&self, user: &str) -> Result<Zeroizing<String>, String> {
        if self.group.command.is_empty() {
            return Ok(to_hex(&OsEntropy::bytes::<32>()).into());
        }
        // The ending satisfies password policies, and needs no escaping in a URL.
        let offered = Zeroizing::new(format!("{}-Aa1", to_hex(&OsEntropy::bytes::<20>())));
        let password =
            Some(self.run(&["create", user], &offered).await?).filter(|printed| !printed.is_empty()).unwrap_or(offered);
        let mut last_error = "test timed out".to_owned();
        let test_until_ready = async {
            let mut delay = Duration::from_millis(250);
            while let Err(error) = self.test(user, &password).await {
                last_error = error;
                pause(delay).await;
                delay = (delay * 2).min(Duration::from_secs(10));
            }
        };
        timeout(self.time_limit, test_until_ready).await.map(|()| password).map_err(|_| last_error)
    }

    /// A user that `list` omits would be taken for lost, and be replaced again and again.
    async fn test(&self, user: &str, password: &str) -> Result<(), String> {
        self.run(&["test", user], password).await?;
        if self.list().await?.is_some_and(|users| users.contains_key(user)) {
            Ok(())
        } else {
            Err("list does not show the new user".to_owned())
        }
    }

    /// Returns none for a random value, which has no users.
    pub(crate) async fn list(&self) -> Result<Option<Users>, String> {
        if self.group.command.is_empty() {
            return Ok(None);
        }
        let mut users = Users::new();
        for line in self.run(&["list"], "").await?.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (line, is_partial) = line.strip_suffix(" partial").map_or((line, false), |line| (line, true));
            let (user, sessions) = line.rsplit_once([' ', '\t']).unwrap_or((line, "0"));
            let sessions: u64 =
                sessions.parse().map_err(|_| "list printed a line that is not USER or USER SESSIONS")?;
            let listed = users.entry(user.trim_end().to_owned()).or_default();
            listed.has_sessions |= sessions > 0;
            listed.is_partial |= is_partial;
        }
        Ok(Some(users))
    }

    pub(crate) async fn revoke(&self, user: &str) -> Result<(), String> {
        self.run(&["revoke", user], "").await.map(drop)
    }

    async fn run(&self, arguments: &[&str], password: &str) -> Result<Zeroizing<String>, String> {
        let (Some((program, first)), verb) = (self.group.command.split_first(), arguments[0]) else {
            return Ok(Zeroizing::default());
        };
        let mut command = Command::new(program);
        let url = self.group.values.values().find_map(|template| split_url(template)).unwrap_or_default();
        command
            .envs(["URL_HOST", "URL_PORT", "URL_DATABASE"].into_iter().zip(url))
            .env("ROTATOR_URGENT", if self.is_urgent { "1" } else { "" });
        command.args(first).args(arguments).envs(&self.group.env).env("ROTATOR_PREFIX", &self.group.prefix);
        let child = subprocess::spawn(&mut command).map_err(|error| format!("cannot run {program}: {error}"))?;
        let input = Zeroizing::new(format!("{password}\n"));
        let ended = timeout(self.time_limit, subprocess::exchange(child, input.as_bytes(), OUTPUT_BYTES_MAX)).await;
        let (status, output, stderr) =
            ended.map_err(|_| format!("{verb} timed out"))?.map_err(|error| format!("{verb} failed: {error}"))?;
        let output =
            std::str::from_utf8(&output).map_err(|_| format!("{verb} printed something other than text"))?.trim();
        if status.success() {
            return Ok(output.to_owned().into());
        }
        let secrets = password
            .lines()
            .chain(output.lines().filter(|_| verb == "create"))
            .map(str::trim)
            .filter(|line| line.len() > 3);
        let stderr =
            secrets.fold(String::from_utf8_lossy(&stderr).into_owned(), |text, secret| text.replace(secret, "***"));
        // Database clients often end an error with a line of hints.
        let mut lines: Vec<_> =
            stderr.lines().rev().filter_map(|line| subprocess::last_line(line.as_bytes())).take(2).collect();
        lines.reverse();
        Err(format!("{verb} failed ({status}): {}", lines.join(" ")))
    }
}

/// Returns the host, port and database of a plain URL, so that a recipe can test what will be published.
fn split_url(template: &str) -> Option<[&str; 3]> {
    let target = template.split_once("://{user}:{password}@")?.1.split('?').next()?;
    let (address, database) = target.split_once('/').unwrap_or((target, ""));
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    target
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte))
        .then_some([host, port, database])
}
