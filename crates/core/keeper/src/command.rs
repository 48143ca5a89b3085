//! Keepers that run a program: the `command` kind, and the `pkcs11` kind, which runs our own binary.
//!
//! ```text
//! PROGRAM ARGUMENTS... wrap CONTEXT      stdin: the 32 bytes of the key    stdout: 1 to 4096 bytes
//! PROGRAM ARGUMENTS... unwrap CONTEXT    stdin: the output of `wrap`       stdout: the 32 bytes of the key
//! ```
//!
//! Exit code 0 means success, and [`EXIT_REJECTED`] means that the credentials were rejected. The last line on stderr
//! explains a failure. The program runs in its own process group, which is killed when the program exits or the call is
//! dropped.

use std::{collections::BTreeMap, ffi::OsString, path::PathBuf};

use futures::future::BoxFuture;
use runtime::{
    child::{self, Role},
    config::KeeperConfig,
    subprocess::{exchange, last_line, spawn},
};
use seal::{KEY_BYTES, LockKey};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::{
    CallError, Context,
    kind::{Credentials, Keeper, WRAPPED_BYTES_MAX, read_secret},
};

/// The exit code for rejected credentials. It is `EX_NOPERM` of sysexits.h.
pub const EXIT_REJECTED: u8 = 77;
/// Resolves to the running binary, even after an upgrade has replaced its file.
const OWN_BINARY: &str = "/proc/self/exe";

pub(crate) struct CommandKeeper {
    program: PathBuf,
    arguments: Vec<OsString>,
    env: BTreeMap<String, String>,
    /// Set for the `pkcs11` kind.
    login: Option<Login>,
}

struct Login {
    /// Identifies the PKCS#11 module and HSM token, because a PIN that one token has rejected may be right for another.
    token: String,
    pin_file: PathBuf,
}

impl CommandKeeper {
    pub(crate) fn program(config: &KeeperConfig) -> Self {
        let mut words = config.command.iter().map(OsString::from);
        Self {
            program: words.next().unwrap_or_default().into(),
            arguments: words.collect(),
            env: config.env.clone(),
            login: None,
        }
    }

    /// Runs the HSM library in a child process, so a crash or hang affects only the child and every call gets a fresh
    /// login.
    pub(crate) fn pkcs11(config: &KeeperConfig) -> Self {
        let module = config.module.clone().unwrap_or_default();
        let pin_file = config.pin_file.clone().unwrap_or_default();
        let token = config.token.as_deref().unwrap_or_default();
        let key = config.key.as_deref().unwrap_or_default();

        let arguments = [
            "server".to_owned(),
            "keeper".to_owned(),
            "pkcs11".to_owned(),
            format!("--module={}", module.display()),
            format!("--token={token}"),
            format!("--key={key}"),
            format!("--pin-file={}", pin_file.display()),
        ];

        let login = Some(Login { token: format!("{}\0{token}\0", module.display()), pin_file });
        Self {
            program: OWN_BINARY.into(),
            arguments: arguments.map(OsString::from).into(),
            env: config.env.clone(),
            login,
        }
    }

    async fn run(&self, verb: &str, context: Context, input: &[u8]) -> Result<Zeroizing<Vec<u8>>, CallError> {
        let child = child::prepare(&self.program, Role::Confidential, &self.env)
            .and_then(|mut command| {
                command.args(&self.arguments).arg(verb).arg(context.to_string());
                spawn(command)
            })
            .map_err(|error| CallError::Failed(format!("cannot run {}: {error}", self.program.display())))?;

        let (status, output, stderr) = exchange(child, input, WRAPPED_BYTES_MAX)
            .await
            .map_err(|error| CallError::Failed(format!("{verb} failed: {error}")))?;
        if status.success() {
            return Ok(output);
        }

        let message = last_line(&stderr).unwrap_or_else(|| "no error message".to_owned());
        // Our own binary prints a complete error message, so use that without its `cinnabar: ` prefix.
        let own_message = if self.login.is_some() { message.strip_prefix("cinnabar: ") } else { None };
        Err(match status.code() {
            Some(code) if code == i32::from(EXIT_REJECTED) => {
                let until = if self.login.is_some() { "the PIN file changes" } else { "the node restarts" };
                CallError::Rejected(format!(
                    "its credentials were rejected; not retrying until {until}: {}",
                    own_message.unwrap_or(&message)
                ))
            }
            _ => CallError::Failed(
                own_message.map_or_else(|| format!("{verb} failed ({status}): {message}"), str::to_owned),
            ),
        })
    }
}

impl Keeper for CommandKeeper {
    fn wrap<'a>(&'a self, context: Context, key: &'a LockKey) -> BoxFuture<'a, Result<Vec<u8>, CallError>> {
        Box::pin(async move {
            let wrapped = self.run("wrap", context, key.expose()).await?;
            if wrapped.is_empty() {
                Err(CallError::Failed("wrap printed nothing".into()))
            } else {
                Ok(wrapped.to_vec())
            }
        })
    }

    fn unwrap<'a>(&'a self, context: Context, wrapped: &'a [u8]) -> BoxFuture<'a, Result<LockKey, CallError>> {
        Box::pin(async move {
            let mut output = self.run("unwrap", context, wrapped).await?;
            let got = output.len();
            let key = <&mut [u8; KEY_BYTES]>::try_from(output.as_mut_slice());
            key.map(LockKey::take).map_err(|_| {
                CallError::Failed(format!("unwrap printed {got} bytes, but a key must be {KEY_BYTES} raw bytes"))
            })
        })
    }

    fn credentials(&self) -> BoxFuture<'_, Result<Option<Credentials>, CallError>> {
        Box::pin(async move {
            let hash = match &self.login {
                Some(Login { token, pin_file }) => Sha256::new()
                    .chain_update(token)
                    .chain_update(crate::pkcs11::trim_pin(&read_secret(pin_file).await?)),
                None => Sha256::new().chain_update(format!("{:?}", (&self.program, &self.arguments, &self.env))),
            };
            Ok(Some(hash.finalize().into()))
        })
    }
}
