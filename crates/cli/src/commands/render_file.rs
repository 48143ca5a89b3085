//! The configuration of `render`: it says which secrets to write, and where.

use std::path::{Path, PathBuf};

use runtime::config::{Checks, Fault, FileMode};
use serde::{Deserialize, Serialize};

/// `render` writes into this folder if neither the file nor systemd's `RuntimeDirectory=` names one. `/run` is in memory.
const USUAL_FOLDER: &str = "/run/cinnabar-render";

/// The content of `render.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RenderFile {
    /// This consumer reads the secrets, such as `worker/shop`.
    pub(super) consumer: String,
    /// The consumer's account. It is needed only if the edge cannot tell it from the caller.
    pub(super) account: Option<String>,
    /// The path of the edge's socket.
    pub(super) edge: Option<String>,
    /// The file with the consumer's token. Without one, the edge identifies the caller by its user.
    pub(super) token_file: Option<PathBuf>,
    /// Files without an absolute path are written here.
    pub(super) folder: Option<PathBuf>,
    pub(super) file: Vec<Target>,
}

/// A section `[[file]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Target {
    pub(super) path: PathBuf,
    /// The file holds the value of this secret and nothing else.
    pub(super) secret: Option<String>,
    /// The path of the template that makes the content.
    pub(super) template: Option<PathBuf>,
    #[serde(default = "only_the_owner_reads")]
    pub(super) mode: FileMode,
    /// The name or number of a user.
    pub(super) owner: Option<String>,
    /// The name or number of a group.
    pub(super) group: Option<String>,
    /// This command runs after the content has changed.
    #[serde(default)]
    pub(super) on_change: Vec<String>,
}

const fn only_the_owner_reads() -> FileMode {
    FileMode::new(0o400)
}

impl RenderFile {
    /// Makes relative paths absolute. Templates are beside the configuration, and written files go into the folder.
    pub(super) fn resolve_paths(mut self, configuration: &Path) -> Self {
        let beside = configuration.parent().unwrap_or(Path::new("")).to_owned();
        let folder = self.folder.clone().or_else(|| {
            // systemd separates several folders with `:`.
            let given = runtime::variable("RUNTIME_DIRECTORY")?;
            std::env::split_paths(&given).next()
        });
        let folder = folder.unwrap_or_else(|| USUAL_FOLDER.into());
        for target in &mut self.file {
            target.path = folder.join(&target.path);
            target.template = target.template.take().map(|template| beside.join(template));
        }
        self.folder = Some(folder);
        self
    }
}

impl Checks for RenderFile {
    fn check(&self) -> Result<(), Fault> {
        if self.consumer.is_empty() {
            return Err(("consumer", "is missing; name the consumer, such as \"worker/shop\"".into()));
        }
        if self.file.is_empty() {
            return Err(("file", "is missing; write a [[file]] for each file that you want".into()));
        }
        for target in &self.file {
            if target.secret.is_some() == target.template.is_some() {
                return Err(("file", format!("{} needs either `secret` or `template`", target.path.display())));
            }
            if self.file.iter().filter(|other| other.path == target.path).count() > 1 {
                return Err(("file.path", format!("names {} twice", target.path.display())));
            }
        }
        Ok(())
    }

    fn resolved(self) -> Self {
        self
    }
}
