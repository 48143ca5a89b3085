//! The configuration of `render`: which secrets to write, and where.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use runtime::config::{Checks, DurationOrNever, FileMode, InvalidSetting};
use serde::{Deserialize, Serialize};

use super::{
    contents::{Encoding, Source},
    secret_target::SecretTarget,
};

/// The output directory if neither the configuration nor systemd's `RuntimeDirectory=` sets one. `/run` is in memory.
const DEFAULT_DIR: &str = "/run/cinnabar-render";
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The configuration of `cinnabar render`, which writes secrets into files or Kubernetes Secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Plan {
    /// The consumer that reads the secrets. This key is required.
    ///
    /// Example: `"worker/shop"`
    pub(super) consumer: String,
    /// The consumer's account. Required only if the edge cannot infer it from the caller.
    pub(super) account: Option<String>,
    /// The path of the edge's socket, its name in the context, or comma-separated `https://HOST:PORT`. Defaults to
    /// `CINNABAR_EDGE`, then to the context, and then to `/run/cinnabar/edge.sock`.
    pub(super) edge: Option<String>,
    /// The cluster's CA certificate, for HTTPS. Defaults to `CINNABAR_CA_FILE`, and then to the context.
    pub(super) ca_file: Option<PathBuf>,
    /// The file with the consumer token or JWT. Without one, a socket identifies the caller by its user. HTTPS has the
    /// defaults of `exec`.
    pub(super) token_file: Option<PathBuf>,
    /// The base directory for a relative `file.path`. Defaults to the `RuntimeDirectory` of the systemd unit, or else
    /// `/run/cinnabar-render`. Both are in memory.
    folder: Option<PathBuf>,
    pub(super) file: Vec<Target>,
    /// The directory with the `token`, `ca.crt` and `namespace` of the pod's service account, for writing Kubernetes
    /// Secrets. Defaults to `/var/run/secrets/kubernetes.io/serviceaccount`.
    pub(super) service_account_dir: Option<PathBuf>,
    pub(super) kubernetes_secret: Vec<SecretTarget>,
}

/// A file to write. It needs either `file.secret` or `file.template`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Target {
    /// The path of the file. Symbolic links are rejected.
    pub(super) path: PathBuf,
    /// Write this secret's value as the whole file.
    pub(super) secret: Option<String>,
    /// The template to render, relative to the configuration file's directory.
    pub(super) template: Option<PathBuf>,
    /// The content is decoded before it is written.
    pub(super) decode: Option<Encoding>,
    /// By default, an existing file keeps its mode, and a new one gets 0400.
    pub(super) mode: Option<FileMode>,
    /// A user name or id. By default, an existing file keeps its owner, and a new one belongs to the user of `render`.
    pub(super) owner: Option<String>,
    /// A group name or id. By default, an existing file keeps its group.
    pub(super) group: Option<String>,
    /// This command runs after the content has changed, without a shell.
    ///
    /// Example: `["systemctl", "try-reload-or-restart", "shop"]`
    #[serde(default)]
    pub(super) on_change: Vec<String>,
    /// This command tests the service during a rollout and, with `--watch`, after each change. If it does not pass within
    /// `file.on_change_timeout`, `doctor` reports that, and a rollout is rolled back.
    ///
    /// Example: `["curl", "-fsS", "http://localhost:8080/health"]`
    #[serde(default)]
    pub(super) check: Vec<String>,
    /// The command is stopped and counts as failed after this long. Defaults to 60 seconds.
    on_change_timeout: Option<DurationOrNever>,
    /// Files with the same `set` or the same command are updated together or not at all.
    set: Option<String>,
}

impl Target {
    pub(super) fn to_source(&self) -> Source {
        let label = self.path.display().to_string();
        Source { label, secret: self.secret.clone(), template: self.template.clone(), decode: self.decode }
    }

    /// Returns the timeout of the `on_change` command that `files` share. If their timeouts differ, the longest
    /// applies.
    pub(super) fn command_timeout(files: &[&Self]) -> Duration {
        let named = files.iter().filter_map(|target| target.on_change_timeout);
        named.map(|limit| limit.duration().unwrap_or(Duration::MAX)).max().unwrap_or(DEFAULT_COMMAND_TIMEOUT)
    }

    fn belongs_with(&self, other: &Self) -> bool {
        (self.set.is_some() && self.set == other.set)
            || (!self.on_change.is_empty() && self.on_change == other.on_change)
    }
}

impl Plan {
    /// Resolves template paths against the configuration's directory, and file paths against the output directory.
    pub(super) fn resolve_paths(mut self, configuration: &Path) -> Self {
        let config_dir = configuration.parent().unwrap_or(Path::new("")).to_owned();
        let dir = self.folder.clone().or_else(|| {
            // systemd separates multiple directories with `:`.
            let given = runtime::variable("RUNTIME_DIRECTORY")?;
            std::env::split_paths(&given).next()
        });
        let dir = dir.unwrap_or_else(|| DEFAULT_DIR.into());

        for target in &mut self.file {
            target.path = dir.join(&target.path);
            target.template = target.template.take().map(|template| config_dir.join(template));
        }
        for key in self.kubernetes_secret.iter_mut().flat_map(|secret| &mut secret.key) {
            key.template = key.template.take().map(|template| config_dir.join(template));
        }
        self.folder = Some(dir);
        self
    }

    /// Whether both plans read as the same consumer, from the same edge.
    pub(super) fn reads_like(&self, other: &Self) -> bool {
        (&self.consumer, &self.account, &self.edge, &self.ca_file, &self.token_file)
            == (&other.consumer, &other.account, &other.edge, &other.ca_file, &other.token_file)
    }

    pub(super) fn dir(&self) -> &Path {
        self.folder.as_deref().unwrap_or(Path::new(DEFAULT_DIR))
    }

    /// Groups the files that share a `set` name or an `on_change` command, directly or through another file. Each file
    /// comes with its index in the plan.
    pub(super) fn group_files(&self) -> Vec<Vec<(usize, &Target)>> {
        let mut sets: Vec<Vec<(usize, &Target)>> = Vec::new();
        for (index, target) in self.file.iter().enumerate() {
            let related = sets.extract_if(.., |set| set.iter().any(|(_, other)| target.belongs_with(other)));
            let mut joined: Vec<_> = related.flatten().chain([(index, target)]).collect();
            joined.sort_by_key(|(index, _)| *index);
            sets.push(joined);
        }
        sets
    }
}

runtime::toml_file!(Plan);

impl Checks for Plan {
    fn check(&self) -> Result<(), InvalidSetting> {
        if self.consumer.is_empty() {
            return Err(("consumer", "is missing; specify a consumer, such as \"worker/shop\"".into()));
        }
        if self.file.is_empty() && self.kubernetes_secret.is_empty() {
            return Err(("file", "is missing; add a [[file]] section for each output file".into()));
        }
        if !self.file.is_empty() && !self.kubernetes_secret.is_empty() {
            return Err(("kubernetes_secret", "cannot be combined with [[file]]; run a second `render`".into()));
        }
        SecretTarget::check_all(&self.kubernetes_secret)?;

        for target in &self.file {
            if target.secret.is_some() == target.template.is_some() {
                return Err(("file", format!("{} needs either `secret` or `template`", target.path.display())));
            }
            if target.on_change_timeout.is_some_and(|limit| limit.duration() == Some(Duration::ZERO)) {
                return Err(("file.on_change_timeout", "must be greater than zero; use \"never\" for no limit".into()));
            }
            if self.file.iter().filter(|other| other.path == target.path).count() > 1 {
                return Err(("file.path", format!("lists {} twice", target.path.display())));
            }
        }
        Ok(())
    }

    fn resolved(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_grouped_transitively_by_command_or_set() {
        let files = ["on_change = ['x']", "", "set = 'tls'", "on_change = ['y']", "set = 'tls'\non_change = ['x']", ""];
        let plan: Plan = toml::from_str(&files.map(|more| format!("[[file]]\npath = 'a'\n{more}\n")).concat()).unwrap();

        let indexes: Vec<Vec<_>> =
            plan.group_files().iter().map(|set| set.iter().map(|(index, _)| *index).collect()).collect();
        assert_eq!(indexes, [&[1][..], &[3], &[0, 2, 4], &[5]]);
    }
}
