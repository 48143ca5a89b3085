//! Checks the files that a configuration refers to, for `server config check`. It writes nothing, runs no program and
//! calls no keeper.

use std::{
    error::Error,
    ffi::{CString, OsString},
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use enrol::{JoinPin, Layout};
use feed::SigningKey;
use keeper::{KeeperError, KeyFiles, LockedFile};
use nix::unistd::{self, User};
use runtime::{
    RealClock, RealDisk, check_writable,
    config::{ControlConfig, EdgeConfig, Join, KeeperConfig},
    read_secret_file,
    tls::{BrowserTls, ClientCertificates, ClientTls, Expect, PeerCertificate, ServerTls},
};
use seal::{FileRoot, JoinToken, KEY_BYTES, NodeKeyPair};
use seams::Clock;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[derive(Default)]
pub struct Preflight {
    /// One line for each file that cannot be used, beginning with its configuration key.
    pub problems: Vec<String>,
    /// What was not checked, or was checked as another user.
    pub notes: Vec<String>,
}

impl Preflight {
    /// Checks a control node's files. A process that runs as root permanently switches to the user who owns the data
    /// directory.
    pub fn check_control(&mut self, config: &ControlConfig) {
        self.check_node(&config.node.data_dir, &config.keeper);
        self.check_identity(&Layout::control(config), KeyFiles::control(config).locked(), &config.join, &config.keeper);
        self.check("keys.root", Some(&config.keys.root).filter(|path| path.exists()), |path| {
            Ok(FileRoot::open(&RealDisk, path)?)
        });

        self.check_socket("lookups.unix.path", config.lookups.unix.as_ref().map(|unix| &*unix.path));
        let directory = config.backup_directory();
        let backups = config.backups.every.duration().map(|_| &directory);
        self.check("backups.folder", backups, |path| Ok(check_writable(path)?));

        for node in &config.register {
            self.check("register.certificate", Some(&node.certificate), |path| Ok(PeerCertificate::read_pem(path)?));
            self.check("register.envelope_key", node.envelope_key.as_ref(), |path| Ok(fs::read(path)?));
        }

        if let Some((cert, key)) =
            config.dashboard.as_ref().and_then(|dashboard| dashboard.cert.as_ref().zip(dashboard.key.as_ref()))
        {
            self.check("dashboard.cert and dashboard.key", Some(key), |key| {
                Ok(BrowserTls::check_files(cert, key, RealClock::new().wall())?)
            });
        }
    }

    /// Checks an edge's files. Switches from root to the data directory's owner, like [`Self::check_control`].
    pub fn check_edge(&mut self, config: &EdgeConfig) {
        let layout = Layout::edge(config);
        self.check_node(&config.node.data_dir, &config.keeper);
        self.check_identity(&layout, KeyFiles::edge(config).locked(), &config.join, &config.keeper);

        if let Ok(own) = layout.certificate() {
            self.check("keys.signers", Some(&layout.signers), |path| {
                Ok(edge::load_anchor(path, own.identity.cluster())?)
            });
        }
        self.check_socket("listen.unix.path", Some(&config.listen.unix.path));
    }

    fn check_node(&mut self, data: &Path, keepers: &[KeeperConfig]) {
        match become_owner(data) {
            Ok(user) => {
                self.notes.extend(user.map(|user| format!("files are checked as {user}, who owns node.data_dir")))
            }
            Err(error) => self.notes.push(format!("cannot check files as the owner of node.data_dir: {error}")),
        }
        self.check("node.data_dir", Some(data), |path| Ok(check_writable(path)?));

        for keeper in keepers {
            self.check("keeper.path", keeper.path.as_ref(), |path| require_secret(path, KEY_BYTES));
            self.check("keeper.pin_file", keeper.pin_file.as_ref(), |path| require_secret(path, 1));
            // Skip a module name without a directory, because the dynamic linker searches for it.
            self.check("keeper.module", keeper.module.as_ref().filter(|path| path.components().count() > 1), |path| {
                Ok(fs::read(path)?)
            });
            self.check("keeper.command", keeper.command.first(), |path| {
                find_program(path, keeper.env.get("PATH").map(OsString::from))
            });
        }
    }

    fn check_identity(&mut self, layout: &Layout, locked: &Path, join: &Join, keepers: &[KeeperConfig]) {
        let tls = &layout.tls;
        if locked.exists() && keepers.is_empty() {
            self.problems.push(format!("keeper: {}", KeeperError::NoKeeper { path: locked.to_owned() }));
        }

        if matches!(tls.cert.try_exists(), Ok(false)) {
            if layout.peers.exists() {
                self.problems
                    .push(format!("tls.cert: {} is missing, although this node has joined before", tls.cert.display()));
            }
            // Joining or `cluster init` will create the certificate files, so check that their directories are
            // writable.
            for (key, file) in [("tls.cert", &tls.cert), ("tls.ca", &tls.ca)] {
                self.check(key, file.parent(), |path| Ok(check_writable(path)?));
            }
            return self.check_join(join);
        }

        self.check("tls.cert", Some(&tls.cert), |_| Ok(layout.certificate()?));
        self.check("tls.ca", Some(&tls.ca), |path| {
            Ok(ClientTls::without_certificate(path, Expect::Host { cluster: None })?)
        });

        if locked.exists() {
            return self.check("keeper", Some(locked), |path| Ok(LockedFile::decode(path, &fs::read(path)?)?));
        }

        self.check("tls", Some(&tls.key), |_| Ok(ServerTls::load(tls, ClientCertificates::Optional)?));
        self.check("keys.node", Some(&layout.envelope_key), |path| {
            Ok(NodeKeyPair::from_file_bytes(&read_secret_file(path)?)?)
        });
        self.check("keys.signing", layout.signing_key.as_ref(), |path| {
            Ok(SigningKey::read_with_previous(&read_secret_file(path)?)?)
        });
    }

    fn check_join(&mut self, join: &Join) {
        let has_pin = join.pin_file.as_deref().is_some_and(Path::exists);
        let token_file = if has_pin { None } else { join.locate_token() };

        match token_file {
            Some(file) if file.to_string_lossy().starts_with(JoinToken::PREFIX) => {
                self.problems.push("join.token_file: takes the path of a file, not the token itself".to_owned());
            }
            Some(file) => self.check("join.token_file", Some(file), |path| Ok(enrol::read_token(path)?)),
            None => {
                self.check("join.pin_file", join.pin_file.as_ref(), |path| Ok(JoinPin::read(path)?));
                self.check("join.pod_token_file", join.pod_token_file.as_ref(), |path| require_secret(path, 1));
            }
        }
    }

    /// Checks a socket that the server listens on. Its directory must be writable only if the socket does not exist
    /// yet, because systemd may have created the socket.
    pub fn check_socket(&mut self, key: &str, socket: Option<&Path>) {
        self.check(key, socket.filter(|socket| socket.exists()), require_socket);
        let directory = socket.filter(|socket| !socket.exists()).and_then(Path::parent);
        self.check(key, directory, |path| Ok(path.join(".").metadata().and_then(|_| check_writable(path))?));
    }

    /// Records a problem if the path is set and `load` fails.
    pub fn check<T>(&mut self, key: &str, path: Option<impl AsRef<Path>>, load: impl FnOnce(&Path) -> Outcome<T>) {
        let Some(path) = path.as_ref().map(AsRef::as_ref) else { return };
        match path.metadata() {
            // Reading a pipe could block, or consume what the server is about to read.
            Ok(found) if !found.is_file() && !found.is_dir() => {
                if !found.file_type().is_socket() {
                    self.notes
                        .push(format!("{key}: {} was not checked, because it is not a regular file", path.display()));
                }
            }
            Err(_)
                if ["/run/credentials/", "/run/cinnabar"]
                    .iter()
                    .any(|start| path.to_string_lossy().starts_with(start)) =>
            {
                self.notes.push(format!(
                    "{key}: {} was not checked, because the service manager provides it at startup",
                    path.display()
                ));
            }
            _ => self.problems.extend(load(path).err().map(|error| match error.downcast_ref::<io::Error>() {
                Some(error) => format!("{key}: {}: {error}", path.display()),
                None => format!("{key}: {}", types::with_causes(&*error)),
            })),
        }
    }
}

/// Switches from root to the owner of `data`, because root can read files that the service cannot. Returns the new
/// user, if it changed.
fn become_owner(data: &Path) -> Outcome<Option<String>> {
    let Some(owner) = data.metadata().ok().filter(|found| unistd::geteuid().is_root() && found.uid() != 0) else {
        return Ok(None);
    };

    let (name, group) = User::from_uid(owner.uid().into())?
        .map_or((owner.uid().to_string(), owner.gid().into()), |user| (user.name, user.gid));
    unistd::initgroups(&CString::new(name.clone())?, group)?;
    unistd::setgid(group)?;
    unistd::setuid(owner.uid().into())?;
    Ok(Some(name))
}

pub fn require_socket(path: &Path) -> Outcome {
    if path.metadata()?.file_type().is_socket() {
        Ok(())
    } else {
        Err(format!("{} is not a socket", path.display()).into())
    }
}

fn require_secret(path: &Path, bytes_min: usize) -> Outcome {
    let bytes = read_secret_file(path)?;
    let length = if bytes.is_ascii() { bytes.trim_ascii().len() } else { bytes.len() };
    if length < bytes_min {
        Err(format!("{} has {length} bytes, but needs at least {bytes_min}", path.display()).into())
    } else {
        Ok(())
    }
}

/// Checks that `program` can be run. A name without a slash is looked up in `search`, or else in `PATH`.
pub fn find_program(program: &Path, search: Option<OsString>) -> Outcome {
    match runtime::child::find_program(program.as_ref(), search.as_deref()) {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{} is missing or not executable", program.display()).into()),
    }
}
