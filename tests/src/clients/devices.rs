//! Emulated keepers: SoftHSM2 tokens and swtpm TPMs. `scripts/lib/clients` installs both.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

use super::programs::installed;
use crate::process::until;

const PIN: &str = "314159";

fn program(name: &str) -> Command {
    Command::new(installed("keepers").join("bin").join(name))
}

fn module() -> PathBuf {
    installed("keepers").join("files/usr/lib/softhsm/libsofthsm2.so")
}

/// An HSM with one token. Its state and the `pin` file are in one directory.
pub struct SoftHsm {
    dir: PathBuf,
}

impl SoftHsm {
    /// Initialises the token and creates the key `root-1`.
    pub fn new(dir: &Path) -> Self {
        let hsm = Self { dir: dir.to_owned() };
        fs::create_dir_all(dir.join("tokens")).expect("a directory");
        fs::write(dir.join("conf"), format!("directories.tokendir = {}/tokens\n", dir.display())).expect("a file");
        hsm.write_pin(None);

        let output = hsm.run(
            "softhsm2-util",
            &["--init-token", "--free", "--label", "cinnabar", "--pin", PIN, "--so-pin", "271828"],
        );
        assert!(output.status.success(), "{output:?}");

        hsm.create_key("root-1", "--sensitive");
        hsm
    }

    /// Returns the `[[keeper]]` for a key of the HSM in `dir`.
    pub fn section(dir: &Path, key: &str) -> String {
        let dir = dir.display();
        let module = module();
        format!(
            "\n[[keeper]]\nname = 'hsm'\nkind = 'pkcs11'\nmodule = '{}'\ntoken = 'cinnabar'\nkey = '{key}'\n\
             pin_file = '{dir}/pin'\nenv = {{ SOFTHSM2_CONF = '{dir}/conf' }}\n",
            module.display()
        )
    }

    /// Writes `wrong` to the PIN file, or the correct PIN if `None`.
    pub fn write_pin(&self, wrong: Option<&str>) {
        runtime::write_secret_file(&self.dir.join("pin"), format!("{}\n", wrong.unwrap_or(PIN)).as_bytes())
            .expect("a file");
    }

    /// Creates a key in the token. `protection` is `--sensitive` or `--extractable`.
    pub fn create_key(&self, label: &str, protection: &str) {
        let output = self.pkcs11_tool(&["--keygen", "--key-type", "aes:32", "--label", label, "--private", protection]);
        assert!(output.status.success(), "{output:?}");
    }

    pub fn delete_key(&self, label: &str) {
        let deleted = self.pkcs11_tool(&["--delete-object", "--type", "secrkey", "--label", label]);
        assert!(deleted.status.success(), "{deleted:?}");
    }

    /// Tries to extract a key, using the correct PIN.
    pub fn read_key(&self, label: &str) -> Option<Vec<u8>> {
        let read = self.pkcs11_tool(&["--read-object", "--type", "secrkey", "--label", label]);
        read.status.success().then_some(read.stdout)
    }

    fn pkcs11_tool(&self, arguments: &[&str]) -> Output {
        self.run("pkcs11-tool", &[&["--token-label", "cinnabar", "--login", "--pin", PIN], arguments].concat())
    }

    fn run(&self, name: &str, arguments: &[&str]) -> Output {
        program(name)
            .env("SOFTHSM2_CONF", self.dir.join("conf"))
            .arg("--module")
            .arg(module())
            .args(arguments)
            .output()
            .expect("it runs")
    }
}

/// A TPM on a UNIX socket. Dropping it cuts its power. Its state stays in the directory.
pub struct SoftTpm(Child);

impl SoftTpm {
    pub async fn start(dir: &Path) -> Self {
        fs::create_dir_all(dir).expect("a directory");
        let sockets = [dir.join("s"), dir.join("s.ctrl")];
        for socket in &sockets {
            let _ = fs::remove_file(socket);
        }

        let mut command = program("swtpm");
        command.args([
            "socket",
            "--tpm2",
            "--flags",
            "not-need-init,startup-clear",
            "--tpmstate",
            &format!("dir={}", dir.display()),
        ]);
        for (option, socket) in ["--server", "--ctrl"].into_iter().zip(&sockets) {
            command.args([option, &format!("type=unixio,path={}", socket.display())]);
        }

        let tpm = Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("swtpm starts"));
        until("swtpm to listen", async || {
            sockets.iter().all(|socket| socket.exists()).then_some(()).ok_or_else(String::new)
        })
        .await;
        tpm
    }

    /// Returns the `[[keeper]]` that uses the TPM in `dir`, through the recipe in `deploy/keepers`.
    pub fn section(dir: &Path) -> String {
        let recipe = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/keepers/tpm");
        let bin = installed("keepers").join("bin");
        format!(
            "\n[[keeper]]\nname = 'tpm'\nkind = 'command'\ncommand = ['{recipe}']\nenv = {{ TPM2TOOLS_TCTI = \
             'swtpm:path={}/s', PATH = '{}:/usr/bin:/bin' }}\n",
            dir.display(),
            bin.display()
        )
    }
}

impl Drop for SoftTpm {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
