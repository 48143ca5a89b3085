//! The `file` keeper: a key that systemd or Kubernetes supplies from outside the data disk. Each call rereads it.

use std::{path::PathBuf, sync::Arc};

use futures::future::BoxFuture;
use runtime::child::{self, Role};
use seal::{KEY_BYTES, LockKey};
use seams::Entropy;
use zeroize::Zeroizing;

use crate::{
    CallError, Context,
    kind::{Credentials, Keeper, read_secret},
};

/// The path of the encrypted systemd credential that `deploy/keepers/credential.conf` loads.
pub const ENCRYPTED_CREDENTIAL: &str = "/etc/cinnabar/keeper.cred";

pub(crate) struct FileKeeper {
    pub(crate) path: PathBuf,
    pub(crate) entropy: Arc<dyn Entropy>,
}

impl FileKeeper {
    async fn read_key(&self) -> Result<Zeroizing<Vec<u8>>, CallError> {
        let is_outside_unit =
            self.path.starts_with("/run/credentials") && self.path.ends_with("keeper") && !self.path.exists();
        let bytes = if is_outside_unit && std::fs::File::open(ENCRYPTED_CREDENTIAL).is_ok() {
            decrypt_credential().await?
        } else {
            read_secret(&self.path).await?
        };

        // Trim a key in text form, because copying it may add or remove a trailing newline.
        let key = if bytes.is_ascii() { bytes.trim_ascii() } else { &bytes };
        if key.len() < KEY_BYTES {
            let path = self.path.display();
            let got = key.len();
            return Err(CallError::Failed(format!(
                "{path} has {got} bytes, but a key needs at least {KEY_BYTES} random bytes"
            )));
        }
        Ok(Zeroizing::new(key.to_vec()))
    }
}

/// Decrypts the keeper's credential by running `systemd-creds`. This is for setup and restore commands, which run as
/// root outside the systemd unit and so do not receive the decrypted credential.
async fn decrypt_credential() -> Result<Zeroizing<Vec<u8>>, CallError> {
    let failed = |cause: &str| {
        CallError::Failed(format!("systemd-creds cannot decrypt {ENCRYPTED_CREDENTIAL}: {}", cause.trim()))
    };
    let command = child::prepare_plain("systemd-creds", Role::Confidential);
    let mut command = tokio::process::Command::from(command.map_err(|error| failed(&error.to_string()))?);
    command.args(["decrypt", "--name=keeper", ENCRYPTED_CREDENTIAL, "-"]).kill_on_drop(true);

    let output = command.output().await.map_err(|error| failed(&error.to_string()))?;
    if output.status.success() {
        Ok(Zeroizing::new(output.stdout))
    } else {
        Err(failed(&String::from_utf8_lossy(&output.stderr)))
    }
}

impl Keeper for FileKeeper {
    fn wrap<'a>(&'a self, context: Context, key: &'a LockKey) -> BoxFuture<'a, Result<Vec<u8>, CallError>> {
        Box::pin(async move {
            let secret = self.read_key().await?;
            // Reject an all-zero key only when wrapping, so that a file already encrypted with one still opens.
            if secret.iter().all(|byte| *byte == 0) {
                return Err(CallError::Failed(format!(
                    "{} has only zeros, but a key needs random bytes",
                    self.path.display()
                )));
            }
            key.wrap(&*self.entropy, context.0, &secret).map_err(CallError::failed)
        })
    }

    fn unwrap<'a>(&'a self, context: Context, wrapped: &'a [u8]) -> BoxFuture<'a, Result<LockKey, CallError>> {
        Box::pin(async move {
            let wrong_key = |_| {
                CallError::Failed(format!("{} does not contain the key that encrypted the file", self.path.display()))
            };
            LockKey::unwrap(context.0, &self.read_key().await?, wrapped).map_err(wrong_key)
        })
    }

    fn credentials(&self) -> BoxFuture<'_, Result<Option<Credentials>, CallError>> {
        Box::pin(async { Ok(None) })
    }
}
