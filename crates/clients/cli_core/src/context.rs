//! Saved cluster connections. A context holds a cluster's address and CA, a token, and a default account. Each user has
//! one context file, with mode 0600.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use runtime::SecretFileError;
use serde::{Deserialize, Serialize};
use toml_edit::{DocumentMut, Item, RawString, Table, TomlError};
use zeroize::Zeroizing;

/// The context file could not be read or written, or no context could be chosen.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    #[error("cannot locate the context file: set HOME, XDG_CONFIG_HOME or CINNABAR_CONFIG")]
    NoLocation,
    /// The file is unreadable, or its permissions let other users read it.
    #[error(transparent)]
    File(#[from] SecretFileError),
    #[error("{} is not a context file: {reason}", path.display())]
    Invalid {
        path: PathBuf,
        /// The parser's message. It omits the offending line, which could contain a token.
        reason: String,
    },
    #[error("cannot write {}", path.display())]
    Disk {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "no context {name:?}{origin}; known contexts: {known}. Add one with `cinnabar context add`, or start \
         `cinnabar dev`"
    )]
    Unknown {
        name: String,
        /// Names the environment variable that selected the context, if any.
        origin: &'static str,
        /// The names of all contexts, separated by commas.
        known: String,
    },
    /// `CINNABAR_CONFIG` points to a file that does not exist.
    #[error(
        "context file {} (set by CINNABAR_CONFIG) does not exist: create it with `cinnabar dev` or `cinnabar \
         context add`",
        path.display()
    )]
    NoFile { path: PathBuf },
    /// No context was named, and none is current.
    #[error(
        "no context is selected: choose one with `cinnabar context use NAME`, start `cinnabar dev`, or add one \
         with `cinnabar context add`"
    )]
    None,
}

/// A cluster, and the token for it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// The address of a control node, as HOST:PORT.
    pub control: String,
    /// The certificates of the cluster's certificate authorities, as PEM.
    pub ca: String,
    /// The operator's token. It is never printed to a terminal.
    pub token: String,
    /// The account that commands use, by id or name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edges: Vec<EdgeContext>,
    /// The addresses of all control nodes, as the cluster last reported them. Commands try them when `control` is
    /// unreachable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// Remote edges as `https://HOST:PORT`. Readers use them instead of the first of `edges`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edge_urls: Vec<String>,
    /// The consumer token or JWT for remote edges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer_token_file: Option<PathBuf>,
    /// The token came from `login --oidc`, so readers can use its member's grants.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub oidc: bool,
    /// The HTTP proxy for this cluster's control nodes and remote edges. It may contain a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
}

impl Context {
    /// Returns the addresses of all known control nodes, beginning with `control`.
    pub fn addresses(&self) -> Vec<String> {
        let others = self.members.iter().filter(|address| **address != self.control);
        std::iter::once(&self.control).chain(others).cloned().collect()
    }
}

/// An edge on this machine that `get`, `exec` and `render` can use. The first is the default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EdgeContext {
    /// The name for `--edge`.
    pub name: String,
    /// The path of its UNIX socket.
    pub socket: PathBuf,
}

/// The CLI's saved connections. `cinnabar context` writes this file. It holds tokens, so it is rejected if other users
/// can read it.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The name of the current context.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
    /// The contexts as TOML, as they were read. [`Contexts::save`] writes only what has changed since.
    #[serde(skip)]
    read: String,
}

impl Contexts {
    /// Returns the path of the context file. It is `$CINNABAR_CONFIG`, or else `cinnabar/contexts.toml` below
    /// `$XDG_CONFIG_HOME` or `$HOME/.config`.
    pub fn path() -> Result<PathBuf, ContextError> {
        if let Some(file) = runtime::variable("CINNABAR_CONFIG") {
            return Ok(file.into());
        }

        // The XDG specification says to ignore relative paths.
        let dir = runtime::variable("XDG_CONFIG_HOME")
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
            .or_else(|| runtime::variable("HOME").map(|home| Path::new(&home).join(".config")));
        Ok(dir.ok_or(ContextError::NoLocation)?.join("cinnabar").join("contexts.toml"))
    }

    /// Reads the file. Without a file there are no contexts.
    ///
    /// # Errors
    /// [`ContextError`] if the file is accessible to other users, corrupt or unreadable.
    pub fn load(path: &Path) -> Result<Self, ContextError> {
        let bytes = match runtime::read_secret_file(path) {
            Err(SecretFileError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(Self::default());
            }
            read => Zeroizing::new(read?),
        };

        let text = str::from_utf8(&bytes)
            .map_err(|_| ContextError::Invalid { path: path.into(), reason: "it is not text".to_owned() })?;
        Self::parse(path, text)
    }

    /// Parses the text of a context file. `path` appears only in the error.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ContextError> {
        let invalid = |reason: &str| ContextError::Invalid { path: path.into(), reason: reason.to_owned() };
        let contexts: Self = toml::from_str(text).map_err(|error| invalid(error.message()))?;
        let read = toml::to_string(&contexts).map_err(|error| invalid(&error.to_string()))?;
        Ok(Self { read, ..contexts })
    }

    /// Reads the file, lets `change` edit the contexts, and writes what has changed. If `change` fails, the file stays
    /// as it was.
    pub fn change<T, E: From<ContextError>>(
        path: &Path,
        change: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut contexts = Self::load(path)?;
        let changed = change(&mut contexts)?;
        contexts.save(path)?;
        Ok(changed)
    }

    /// Writes the changes made since the contexts were read, preserving comments and concurrent changes by other
    /// commands. The file is replaced atomically. If `path` is a symlink, its target is replaced.
    pub fn save(&self, path: &Path) -> Result<(), ContextError> {
        let disk = |source| ContextError::Disk { path: path.into(), source };
        let invalid =
            |error: TomlError| ContextError::Invalid { path: path.into(), reason: error.message().to_owned() };

        let file = follow_links(path);
        if fs::metadata(&file).is_ok_and(|found| !found.is_file()) {
            return Err(disk(io::Error::other("it is not a regular file")));
        }
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        fs::create_dir_all(dir).map_err(disk)?;

        // Lock the directory so that concurrent commands do not undo each other's changes. This is best effort: some
        // network file systems have no locks.
        let lock = fs::File::open(dir).map_err(disk)?;
        let _ = lock.lock();

        let (text, read) = match fs::read_to_string(&file) {
            Ok(text) => (text, self.read.as_str()),
            // The file does not exist, so compare against an empty baseline. Every context then counts as changed and
            // is written.
            Err(error) if error.kind() == io::ErrorKind::NotFound => (String::new(), ""),
            Err(error) => return Err(disk(error)),
        };
        let has_crlf = text.contains("\r\n");

        let mut document: DocumentMut = text.parse().map_err(invalid)?;
        let after = toml::to_string(self).map_err(|error| disk(io::Error::other(error)))?;
        let before: DocumentMut = read.parse().map_err(invalid)?;
        let after: DocumentMut = after.parse().map_err(invalid)?;
        apply_changes(document.as_table_mut(), before.as_table(), after.as_table());

        let written = document.to_string();
        let text = if has_crlf { written.replace("\r\n", "\n").replace('\n', "\r\n") } else { written };
        if text.len() as u64 > runtime::SECRET_FILE_BYTES_MAX {
            return Err(disk(io::Error::other(
                "it would exceed 1 MiB, so it is unchanged. Give --ca only the cluster's CA instead of a bundle, or \
                 remove a context",
            )));
        }

        // Any command may save what it has learned, so one that runs under `sudo` must not take the file from its user.
        let foreign = fs::metadata(&file).ok().filter(|old| rustix::process::geteuid().is_root() && old.uid() != 0);
        let access =
            foreign.map(|old| disk::FileAccess { mode: 0o600, owner: Some(old.uid()), group: Some(old.gid()) });
        disk::replace_file(&file, text.as_bytes(), access).map_err(disk)
    }

    /// Returns the context called `name`, or the current one.
    pub fn choose(&self, name: Option<&str>) -> Result<(&str, &Context), ContextError> {
        let none = || match runtime::variable("CINNABAR_CONFIG").map(PathBuf::from) {
            Some(path) if !path.exists() => ContextError::NoFile { path },
            _ => ContextError::None,
        };
        let name = name.or(self.current.as_deref()).ok_or_else(none)?;

        let known = || self.contexts.keys().cloned().collect::<Vec<_>>().join(", ");
        let is_variable = runtime::variable("CINNABAR_CONTEXT").is_some_and(|value| value == *name);
        let origin = if is_variable { " (set by CINNABAR_CONTEXT)" } else { "" };
        self.contexts
            .get_key_value(name)
            .map(|(name, context)| (name.as_str(), context))
            .ok_or_else(|| ContextError::Unknown { name: name.into(), origin, known: known() })
    }

    /// Returns the context called `name`, or the current one, to change it.
    pub fn choose_mut(&mut self, name: Option<&str>) -> Result<&mut Context, ContextError> {
        let name = self.choose(name)?.0.to_owned();
        self.contexts.get_mut(&name).ok_or(ContextError::None)
    }
}

/// Applies the differences between `before` and `after` to `table`, and leaves everything else unchanged.
fn apply_changes(table: &mut Table, before: &Table, after: &Table) {
    for (key, _) in before.iter().filter(|(key, _)| !after.contains_key(key)) {
        let comment = table.key(key).and_then(|key| key.leaf_decor().prefix()?.as_str()).unwrap_or_default().to_owned();
        let removed = table.remove(key);
        // Keep the comment above a removed TOML key, because it may describe the whole section or file. Move it to the
        // top of the section.
        if removed.is_some_and(|item| item.is_value()) && !comment.trim().is_empty() {
            let above = table.decor().prefix().and_then(RawString::as_str).unwrap_or_default();
            let both = format!("{above}{comment}");
            table.decor_mut().set_prefix(both);
        }
    }

    for (key, new) in after {
        let old = before.get(key);
        if let (Some(existing), Some(new)) = (table.get_mut(key).and_then(Item::as_table_mut), new.as_table()) {
            apply_changes(existing, old.and_then(Item::as_table).unwrap_or(&Table::new()), new);
        } else if old.map(render_item) == Some(render_item(new)) {
            // This command did not change the entry, so keep what the file has.
        } else if let (Some(existing), Some(new)) = (table.get_mut(key).and_then(Item::as_value_mut), new.as_value()) {
            // Keep a comment on the same line, which is attached to the old value.
            let decor = existing.decor().clone();
            *existing = new.clone();
            *existing.decor_mut() = decor;
        } else {
            table.insert(key, new.clone());
        }
    }
}

/// Renders an item as an inline value, because a table's own `Display` leaves out its subtables.
fn render_item(item: &Item) -> String {
    item.clone().into_value().map(|value| value.to_string()).unwrap_or_default()
}

/// Resolves symlinks. Users who keep their dotfiles elsewhere put a link at the default path.
fn follow_links(path: &Path) -> PathBuf {
    let mut file = path.to_owned();
    // Follow at most 40 links, which is the kernel's limit too.
    for _ in 0..40 {
        let Ok(target) = fs::read_link(&file) else { break };
        file = file.parent().unwrap_or(Path::new("")).join(target);
    }
    file
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn temp_context_path() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/contexts.toml");
        (dir, path)
    }

    #[test]
    fn file_too_large_to_read_is_not_saved() {
        let (_dir, path) = temp_context_path();
        let mut contexts = Contexts::default();
        contexts.save(&path).unwrap();

        contexts.contexts.insert("dev".into(), Context { control: "a".repeat(1 << 20), ..Context::default() });
        assert!(format!("{:?}", contexts.save(&path).unwrap_err()).contains("1 MiB"));
        assert!(Contexts::load(&path).unwrap().contexts.is_empty());
    }

    #[test]
    fn saved_contexts_are_readable_only_by_owner() {
        let (_dir, path) = temp_context_path();
        let mut contexts = Contexts { current: Some("dev".into()), ..Contexts::default() };
        contexts
            .contexts
            .insert("dev".into(), Context { control: "127.0.0.1:1".into(), token: "t".into(), ..Context::default() });

        contexts.save(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        let read = Contexts::load(&path).unwrap();
        assert_eq!(read.choose(None).unwrap().1.control, "127.0.0.1:1");
        assert!(read.choose(Some("prod")).err().unwrap().to_string().contains("known contexts: dev"));
    }

    #[test]
    fn concurrent_context_changes_are_all_kept() {
        let (_dir, path) = temp_context_path();
        let path = path.as_path();
        let add = |name: &str| {
            Contexts::change(path, |contexts| {
                contexts.contexts.insert(name.into(), Context::default());
                Ok::<_, ContextError>(())
            })
        };

        let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
        std::thread::scope(|scope| {
            for name in names {
                scope.spawn(move || add(name).unwrap());
            }
        });
        assert_eq!(Contexts::load(path).unwrap().contexts.len(), names.len());

        let rejected = Contexts::change(path, |contexts| {
            contexts.contexts.clear();
            Err::<(), _>(ContextError::None)
        });
        assert!(rejected.is_err() && Contexts::load(path).unwrap().contexts.len() == names.len());
    }

    #[test]
    fn save_does_not_follow_symlink_at_temporary_path() {
        let (dir, path) = temp_context_path();
        Contexts::default().save(&path).unwrap();
        let trap = dir.path().join("readable by others");
        fs::write(&trap, "").unwrap();
        std::os::unix::fs::symlink(&trap, path.with_extension(format!("toml.{}", std::process::id()))).unwrap();

        let context = Context { token: "cbo_topsecret".into(), ..Context::default() };
        Contexts { contexts: [("dev".to_owned(), context)].into(), ..Contexts::default() }.save(&path).unwrap();

        assert_eq!(fs::read_to_string(&trap).unwrap(), "");
        assert!(!fs::symlink_metadata(&path).unwrap().is_symlink());
        assert!(Contexts::load(&path).unwrap().contexts.contains_key("dev"));
    }

    #[test]
    fn save_preserves_comments_and_concurrent_changes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("dots.toml");
        let link = dir.path().join("contexts.toml");
        let text = "# mine\ncurrent = \"a\"\n\n# the old cluster\n[contexts.a]\ncontrol = \"h:1\" # by cable\n\
             ca = \"\"\ntoken = \"t\"\n";
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::symlink("dots.toml", &link).unwrap();

        let mut one = Contexts::load(&link).unwrap();
        let mut other = Contexts::load(&link).unwrap();
        one.contexts.insert("b".into(), Context { control: "h:2".into(), ..Context::default() });
        one.save(&link).unwrap();
        other.current = Some("b".into());
        other.contexts.get_mut("a").unwrap().token = "new".into();
        other.save(&link).unwrap();

        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        let written = fs::read_to_string(&file).unwrap();
        let kept = text.replace("\"a\"", "\"b\"").replace("\"t\"", "\"new\"");
        assert!(written.starts_with(&kept), "{written}");

        let mut read = Contexts::load(&link).unwrap();
        assert_eq!(read.contexts["b"].control, "h:2");
        read.contexts.remove("a");
        read.save(&link).unwrap();
        assert_eq!(Contexts::load(&link).unwrap().contexts.into_keys().collect::<Vec<_>>(), ["b"]);
    }

    #[test]
    fn removing_a_value_preserves_comments_and_line_endings() {
        let (_dir, path) = temp_context_path();
        Contexts::default().save(&path).unwrap();
        let text = "# mine\r\ncurrent = \"a\"\r\n\r\n# by cable\r\n[contexts.a]\r\ncontrol = \"h:1\"\r\nca = \"\"\r\n\
             token = \"t\"\r\n# of the shop\r\naccount = \"x\"\r\n";
        fs::write(&path, text).unwrap();

        let mut contexts = Contexts::load(&path).unwrap();
        contexts.current = None;
        contexts.contexts.get_mut("a").unwrap().account = None;
        contexts.save(&path).unwrap();

        let kept = "# mine\r\n\r\n# by cable\r\n# of the shop\r\n[contexts.a]\r\ncontrol = \"h:1\"\r\nca = \"\"\r\n\
             token = \"t\"\r\n";
        assert_eq!(fs::read_to_string(&path).unwrap(), kept);
    }

    #[test]
    fn world_readable_context_file_is_rejected() {
        let (_dir, path) = temp_context_path();
        Contexts::default().save(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();

        let rejected = Contexts::load(&path).err().unwrap().to_string();
        assert!(rejected.ends_with(&format!("others can read it; run: chmod 600 {}", path.display())), "{rejected}");
    }

    #[test]
    fn parse_error_does_not_quote_the_context_file() {
        let (_dir, path) = temp_context_path();
        Contexts::default().save(&path).unwrap();
        fs::write(&path, "[contexts.dev]\ntoken = cbo_topsecret\n").unwrap();

        let error = Contexts::load(&path).err().unwrap().to_string();
        assert!(!error.contains("topsecret"), "{error}");
    }

    #[test]
    fn context_can_be_added_to_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts.toml");
        runtime::write_secret_file(&path, b"# no contexts\n").unwrap();

        Contexts::change(&path, |contexts| {
            Ok::<_, ContextError>(contexts.contexts.insert("new".into(), Context::default()))
        })
        .unwrap();
        assert!(Contexts::load(&path).unwrap().contexts.contains_key("new"));
    }
}
