//! A control node's key files on a simulated disk, with keepers in a real directory.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use keeper::{KeyName, KeyStore, NodeKeys, PrivateKeys};
use runtime::config::{self, ControlConfig};
use seal::RecoveryKey;
use seams::{
    Disk,
    sim::{SimDisk, SimEntropy},
};

pub(crate) const LOCKED: &str = "/data/identity/keys.locked";
/// Each key contains this text, so that it can be searched for.
const MARK: &str = "PRIVATE";
const FILES: [(KeyName, &str); 4] = [
    (KeyName::Identity, "/data/identity/node.key"),
    (KeyName::Envelope, "/data/identity/envelope.key"),
    (KeyName::Signing, "/data/identity/signing.key"),
    (KeyName::Bootstrap, "/data/founding"),
];

pub(crate) fn keys() -> PrivateKeys {
    FILES.iter().fold(PrivateKeys::default(), |keys, (name, _)| keys.with(*name, format!("{MARK} {name}").as_bytes()))
}

/// Returns true if `opened` has the three required keys.
pub(crate) fn is_complete(opened: &NodeKeys) -> bool {
    FILES[..3].iter().all(|(name, _)| opened.get(*name).ok().as_ref() == keys().get(*name))
}

pub(crate) fn recovery_key(seed: u64) -> RecoveryKey {
    RecoveryKey::generate(&SimEntropy::new(seed)).unwrap()
}

pub(crate) struct Fixture {
    pub(crate) disk: SimDisk,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a node with unencrypted keys.
    pub(crate) fn new() -> Self {
        let mut fixture = Self { disk: SimDisk::new(), dir: tempfile::tempdir().unwrap() };
        fixture.reset_disk();
        fixture
    }

    pub(crate) fn reset_disk(&mut self) {
        self.disk = SimDisk::new();
        for (name, path) in FILES {
            self.disk.replace(Path::new(path), keys().get(name).unwrap().expose()).unwrap();
        }
    }

    pub(crate) fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Creates a key file, and returns the configuration section of a `file` keeper for it.
    pub(crate) fn file_keeper(&self, name: &str) -> String {
        runtime::write_secret_file(&self.at(name), format!("{name:-<32}\n").as_bytes()).unwrap();
        format!("[[keeper]]\nname = '{name}'\nkind = 'file'\npath = '{}'\n", self.at(name).display())
    }

    /// Returns the section of a `command` keeper. The script runs in the test's directory, and each call adds a line to
    /// the file `calls`.
    pub(crate) fn script_keeper(&self, script: &str) -> String {
        fs::write(self.at("script"), format!("cd \"$FOLDER\"; echo \"$*\" >>calls\n{script}")).unwrap();
        let script = self.at("script");
        let dir = self.dir.path().display();
        format!(
            "[[keeper]]\nname = 'script'\nkind = 'command'\ncommand = ['sh', '{}']\nenv = {{ FOLDER = '{dir}' }}\n",
            script.display()
        )
    }

    pub(crate) fn calls(&self) -> Vec<String> {
        fs::read_to_string(self.at("calls")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(crate) fn configure(&self, keepers: &str) {
        fs::write(self.at("control.toml"), format!("[node]\nname = 'control-1'\ndata_dir = '/data'\n{keepers}"))
            .unwrap();
    }

    /// Returns the store of a node that starts with these keepers.
    pub(crate) fn store(&self, keepers: &str) -> KeyStore {
        self.configure(keepers);
        let file = self.at("control.toml");
        KeyStore::control(&config::load::<ControlConfig>(&file).unwrap())
            .with_config_file(&file)
            .with_disk(Arc::new(self.disk.clone()))
    }

    /// Opens the keys, expects that to fail, and returns the error message.
    pub(crate) async fn rejection(&self, keepers: &str) -> String {
        self.store(keepers).open().await.err().expect("the keys do not open").to_string()
    }

    /// Lists the files that contain an unencrypted key.
    pub(crate) fn clear_files(&self) -> Vec<PathBuf> {
        self.disk
            .files()
            .into_iter()
            .filter(|file| String::from_utf8_lossy(&self.disk.read(file).unwrap()).contains(MARK))
            .collect()
    }

    pub(crate) fn locked(&self) -> Option<Vec<u8>> {
        self.disk.read(Path::new(LOCKED))
    }
}
