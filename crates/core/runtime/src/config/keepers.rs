//! `[[keeper]]`: the devices and services that decrypt a node's private key file.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{InvalidSetting, check_range_ms, units::duration};

/// Auto-unseal. A keeper encrypts the node's private keys at rest in `identity/keys.locked`, so that a stolen disk
/// reveals no values. Without a keeper, the keys are stored unencrypted. After you add one, the next start encrypts the
/// keys and deletes the plaintext files. Multiple keepers are tried in order, and any one of them can decrypt the file.
/// `cinnabar server keeper test` checks them without starting the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeeperConfig {
    /// Identifies the keeper in the encrypted key file, logs and metrics. It may contain letters, digits, `-`, `_` and
    /// `.`.
    ///
    /// Example: `"hsm"`
    pub name: String,
    /// `"pkcs11"` uses a key in an HSM. `"command"` runs a program that calls a TPM or KMS. `"file"` reads a key stored
    /// outside the data disk.
    ///
    /// Example: `"pkcs11"`
    pub kind: KeeperKind,
    /// For `"file"`: a file containing at least 32 random bytes, raw or as text. It must be readable only by the node's
    /// user; a mounted file may also be group-readable. It must not be on the data disk.
    ///
    /// Example: `"/run/credentials/cinnabar-edge.service/keeper"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// For `"command"`: the program and its arguments. The node appends `wrap` or `unwrap` and a context of 32 hex
    /// digits. `wrap` reads 32 bytes from stdin and prints up to 4 KiB; `unwrap` does the reverse. Exit code 77 means
    /// that the credentials were rejected, and disables retries until the node restarts. The last line of stderr
    /// appears in the log and in `/readyz`.
    ///
    /// Example: `["/usr/share/cinnabar/keepers/tpm"]`
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// For `"pkcs11"`: the HSM's PKCS#11 library, which is loaded in a child process.
    ///
    /// Example: `"/usr/lib/softhsm/libsofthsm2.so"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module: Option<PathBuf>,
    /// For `"pkcs11"`: the token label.
    ///
    /// Example: `"cinnabar"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// For `"pkcs11"`: the label of a non-extractable AES key that supports GCM.
    ///
    /// Example: `"root-1"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// For `"pkcs11"`: a file containing the user PIN, with mode 0600. If the token rejects the PIN, the node does not
    /// retry until the PIN in the file changes.
    ///
    /// Example: `"/run/credentials/cinnabar-control.service/pin"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin_file: Option<PathBuf>,
    /// For `"command"` and `"pkcs11"`: environment variables to set in addition to the node's own. `server config show`
    /// prints them, so pass secrets by file path, never by value.
    ///
    /// Example: `{ SOFTHSM2_CONF = "/etc/cinnabar/softhsm2.conf" }`
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Timeout for each keeper call. When it expires, the program and its child processes are killed.
    #[serde(default = "default_timeout", with = "duration")]
    pub timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeeperKind {
    Pkcs11,
    Command,
    File,
}

impl fmt::Display for KeeperKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pkcs11 => "pkcs11",
            Self::Command => "command",
            Self::File => "file",
        })
    }
}

/// The default timeout of a keeper call. It is long, because a TPM or a cloud provider's CLI can take several seconds.
const fn default_timeout() -> Duration {
    Duration::from_secs(30)
}

const KEEPERS_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 63;

pub(super) fn check_keepers(keepers: &[KeeperConfig], data_dir: &Path) -> Result<(), InvalidSetting> {
    if keepers.len() > KEEPERS_MAX {
        return Err((
            "keeper",
            format!("appears {} times, but a node can have at most {KEEPERS_MAX} keepers", keepers.len()),
        ));
    }

    for (index, keeper) in keepers.iter().enumerate() {
        keeper.check_name()?;
        if keepers[..index].iter().any(|earlier| earlier.name == keeper.name) {
            return Err(("keeper.name", format!("is {} twice: keeper names must be unique", keeper.name)));
        }
        keeper.check_keys_of_kind()?;
        keeper.check_values(data_dir)?;
    }
    Ok(())
}

impl KeeperConfig {
    fn check_name(&self) -> Result<(), InvalidSetting> {
        let has_valid_chars = self.name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !has_valid_chars || !(1..=NAME_BYTES_MAX).contains(&self.name.len()) {
            return Err(("keeper.name", format!("must have 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`")));
        }
        Ok(())
    }

    fn check_keys_of_kind(&self) -> Result<(), InvalidSetting> {
        let Self { name, kind, .. } = self;
        let has_path = |path: &Option<PathBuf>| path.as_ref().is_some_and(|path| !path.as_os_str().is_empty());
        let has_text = |text: Option<&String>| text.is_some_and(|text| !text.is_empty());
        let keys = [
            ("keeper.path", KeeperKind::File, has_path(&self.path)),
            ("keeper.command", KeeperKind::Command, has_text(self.command.first())),
            ("keeper.module", KeeperKind::Pkcs11, has_path(&self.module)),
            ("keeper.token", KeeperKind::Pkcs11, has_text(self.token.as_ref())),
            ("keeper.key", KeeperKind::Pkcs11, has_text(self.key.as_ref())),
            ("keeper.pin_file", KeeperKind::Pkcs11, has_path(&self.pin_file)),
        ];

        for (key, belongs_to, is_set) in keys {
            if is_set && belongs_to != *kind {
                return Err((
                    key,
                    format!("is only for the kind \"{belongs_to}\", but keeper {name} has the kind \"{kind}\""),
                ));
            }
            if !is_set && belongs_to == *kind {
                return Err((key, format!("is missing for keeper {name}: the kind \"{kind}\" needs it")));
            }
        }

        if *kind == KeeperKind::File && !self.env.is_empty() {
            return Err((
                "keeper.env",
                format!("has no effect for keeper {name}, because the kind \"file\" runs no program"),
            ));
        }
        Ok(())
    }

    fn check_values(&self, data_dir: &Path) -> Result<(), InvalidSetting> {
        let name = &self.name;
        if self.env.keys().any(|variable| variable.is_empty() || variable.contains(['=', '\0'])) {
            return Err((
                "keeper.env",
                format!("has a variable for keeper {name} whose name is empty or contains `=`"),
            ));
        }

        if let Some(path) = &self.path
            && let Ok(path) = std::path::absolute(path)
            && let Ok(data_dir) = std::path::absolute(data_dir)
            && path.starts_with(data_dir)
        {
            return Err((
                "keeper.path",
                format!(
                    "is inside node.data_dir for keeper {name}, so a copy of the data would include it: move it \
                     to another disk"
                ),
            ));
        }

        check_range_ms("keeper.timeout", self.timeout, 100, 600_000)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{ConfigError, EdgeConfig, parse};

    use super::*;

    #[test]
    fn keeper_settings_must_match_its_kind() {
        let wrong_key = |keepers: &str| {
            let text = format!("[node]\nname = 'e'\ndata_dir = '/data'\n[[keeper]]\n{}", keepers.replace("; ", "\n"));
            match parse::<EdgeConfig>(Path::new("edge.toml"), &text) {
                Ok(_) => None,
                Err(ConfigError::Check { key, .. }) => Some(key),
                Err(other) => panic!("{other}"),
            }
        };

        let cases = [
            ("name = 'a'; kind = 'file'; path = '/run/key'", None),
            ("name = 'a'; kind = 'command'; command = ['tpm']; env = { A = 'b' }; timeout = '5s'", None),
            ("name = 'a'; kind = 'pkcs11'; module = '/m.so'; token = 't'; key = 'k'; pin_file = '/pin'", None),
            ("name = 'a'; kind = 'pkcs11'; module = '/m.so'; token = 't'; key = 'k'", Some("keeper.pin_file")),
            ("name = 'a'; kind = 'command'; command = []", Some("keeper.command")),
            ("name = 'a'; kind = 'command'; command = ['tpm']; path = '/run/key'", Some("keeper.path")),
            ("name = 'a'; kind = 'command'; command = ['tpm']; timeout = '0s'", Some("keeper.timeout")),
            ("name = 'a'; kind = 'file'; path = '/data/key'", Some("keeper.path")),
            ("name = 'a b'; kind = 'file'; path = '/run/key'", Some("keeper.name")),
            (
                "name = 'a'; kind = 'file'; path = '/a'; [[keeper]]; name = 'a'; kind = 'file'; path = '/b'",
                Some("keeper.name"),
            ),
        ];

        for (keepers, expected) in cases {
            assert_eq!(wrong_key(keepers), expected, "{keepers}");
        }
    }
}
