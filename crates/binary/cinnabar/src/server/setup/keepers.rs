//! `--keeper KIND,KEY=VALUE,…`: the `[[keeper]]` section, the files that it names, and the unit's access to them.

use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use cli_core::{
    Failure, failed, misused,
    system::{SERVICE_USER, SHARED_DIRECTORY, run_tool},
};
use keeper::{ENCRYPTED_CREDENTIAL, KeyStore};
use runtime::{
    OsEntropy,
    config::{EdgeConfig, KeeperConfig},
};
use seams::Entropy;
use toml::{Table, Value};

use super::machine::{Machine, write_public};

/// Each kind with its required keys. Keys in upper case are passed on as environment variables.
const KINDS: [(&str, &[&str]); 7] = [
    ("tpm", &[]),
    ("systemd", &[]),
    ("pkcs11", &["module", "token", "key", "pin-file"]),
    ("vault", &["url", "key", "token-file"]),
    ("aws-kms", &["key"]),
    ("file", &["path"]),
    ("command", &["path"]),
];
const TPM_SCRIPT: &str = include_str!("../../../../../../deploy/keepers/tpm");
/// The keeper scripts by name. They are embedded so that `--dir` works without the installed package.
const SCRIPTS: [(&str, &str); 3] = [
    ("tpm", TPM_SCRIPT),
    ("transit", include_str!("../../../../../../deploy/keepers/transit")),
    ("aws-kms", include_str!("../../../../../../deploy/keepers/aws-kms")),
];
/// The shell command that creates a random key as a TPM-encrypted systemd credential. `deploy/keepers/credential.conf`
/// explains the choice of PCR.
const GENERATE_CREDENTIAL: &str =
    "head -c 32 /dev/urandom | systemd-creds encrypt --with-key=tpm2 --tpm2-pcrs=22 --name=keeper - $0 && sync -f $0";

/// The variable with which tpm2-tools find a TPM. The value `none` means that there is none.
const TCTI_VARIABLE: &str = "TPM2TOOLS_TCTI";
const TPM_DEVICE: &str = "/dev/tpmrm0";

/// Returns the `tpm` keeper if no option names a keeper, and the machine's TPM can wrap and unwrap a key. A dry run
/// assumes that it can.
pub(crate) async fn find_tpm(machine: &Machine<'_>) -> Result<Option<Table>, Failure> {
    let tcti = std::env::var(TCTI_VARIABLE).ok().filter(|tcti| !tcti.is_empty());
    let is_present = tcti.as_ref().map_or_else(|| Path::new(TPM_DEVICE).exists(), |tcti| tcti != "none");
    if !machine.arguments.keeper.is_empty() || !is_present {
        return Ok(None);
    }

    let mut keeper = parse_option(machine, "", "tpm")?;
    if let Some(tcti) = tcti {
        keeper.insert("env".to_owned(), BTreeMap::from([(TCTI_VARIABLE, tcti)]).into());
    }
    let problem = if machine.has_systemd() && nix::unistd::Group::from_name("tss").map_err(failed)?.is_none() {
        Some("the group tss does not exist: install tpm2-tools".to_owned())
    } else if machine.arguments.dry_run {
        None
    } else {
        try_tpm(&keeper).await?
    };

    let Some(problem) = problem else { return Ok(Some(keeper)) };
    machine.out.warn(&format!("this machine's TPM is not used: {problem}"));
    Ok(None)
}

/// Returns why the TPM does not work. Leaves no file behind, because the command may still fail its checks.
async fn try_tpm(keeper: &Table) -> Result<Option<String>, Failure> {
    let dir = tempfile::tempdir().map_err(failed)?;
    let script = dir.path().join("tpm");
    std::fs::write(&script, TPM_SCRIPT).map_err(failed)?;

    let mut config = EdgeConfig::default();
    config.node.data_dir = dir.path().to_owned();
    let command = ["/usr/bin/env", "bash", &script.to_string_lossy()].map(str::to_owned).to_vec();
    config.keeper = vec![KeeperConfig { command, ..keeper.clone().try_into().map_err(failed)? }];
    let results = KeyStore::edge(&config).try_keepers().await.map_err(failed)?;
    Ok(results.into_iter().find_map(|result| result.problem))
}

pub(crate) fn parse_option(machine: &Machine<'_>, role: &str, text: &str) -> Result<Table, Failure> {
    let mut parts = text.split(',');
    let kind = parts.next();
    let names = KINDS.map(|(name, _)| name).join(", ");
    let (name, required) = KINDS
        .into_iter()
        .find(|(name, _)| Some(*name) == kind)
        .ok_or_else(|| Failure::usage(format!("--keeper takes one of {names}, or `none` alone")))?;

    let usage = || {
        Failure::usage(format!(
            "write `--keeper {name}{}`",
            required.iter().map(|key| format!(",{key}=…")).collect::<String>()
        ))
    };
    let pairs = parts.map(|part| part.split_once('=').ok_or_else(usage)).collect::<Result<Vec<_>, _>>()?;
    let (env, keys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        pairs.into_iter().partition(|(key, _)| key.starts_with(char::is_uppercase));
    if keys.len() != required.len() || required.iter().any(|key| !keys.contains_key(key)) {
        return Err(usage());
    }

    let path = |key: &str| resolve_path(machine, keys[key]);
    let command = |words: &[&str]| ("command", vec![("command", Value::from(words.to_vec()))]);
    let (kind, mut settings) = match name {
        "tpm" => command(&[&locate_script(machine, "tpm")]),
        "aws-kms" => command(&[&locate_script(machine, "aws-kms"), keys["key"]]),
        "vault" => command(&[&locate_script(machine, "transit"), keys["url"], keys["key"], &path("token-file")?]),
        "command" => command(&[&path("path")?]),
        "file" => ("file", vec![("path", path("path")?.into())]),
        "systemd" if machine.has_systemd() => {
            ("file", vec![("path", format!("/run/credentials/cinnabar-{role}.service/keeper").into())])
        }
        "systemd" => return Err(Failure::usage("`--keeper systemd` cannot be used with --dir")),
        _ => (
            "pkcs11",
            vec![
                ("module", path("module")?.into()),
                ("token", keys["token"].into()),
                ("key", keys["key"].into()),
                ("pin_file", path("pin-file")?.into()),
            ],
        ),
    };

    settings.extend([("name", name.into()), ("kind", kind.into())]);
    if !env.is_empty() {
        settings.push(("env", env.into()));
    }
    Ok(settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

fn resolve_path(machine: &Machine<'_>, text: &str) -> Result<String, Failure> {
    let path = std::path::absolute(text).map_err(misused)?;
    if !machine.has_systemd() {
        return Ok(path.display().to_string());
    }

    // The service must be able to reach the file.
    if let Some(parent) = path.ancestors().skip(1).find(|parent| parent.exists()).map(Path::to_string_lossy) {
        let inaccessible = |_| Failure::usage(format!("--keeper: the user {SERVICE_USER} cannot enter {parent}"));
        run_tool("runuser", &["--user", SERVICE_USER, "--", "test", "-x", &parent]).map_err(inaccessible)?;
    }

    match ["/home", "/root", "/tmp", "/var/tmp", "/run/user"].into_iter().find(|hidden| path.starts_with(hidden)) {
        Some(hidden) => {
            Err(Failure::usage(format!("--keeper: the node's sandbox hides {hidden}, so move the file elsewhere")))
        }
        None => Ok(path.display().to_string()),
    }
}

fn locate_script(machine: &Machine<'_>, name: &str) -> String {
    if machine.has_systemd() {
        format!("{SHARED_DIRECTORY}/keepers/{name}")
    } else {
        machine.locate(&format!("keepers/{name}"))
    }
}

fn runs_script(machine: &Machine<'_>, keeper: &KeeperConfig, name: &str) -> bool {
    keeper.command.first() == Some(&locate_script(machine, name))
}

/// Creates missing scripts and keys. Call it only for a node that has no identity yet.
pub(crate) fn prepare(machine: &Machine<'_>, keepers: &[KeeperConfig]) -> Result<(), Failure> {
    for keeper in keepers {
        for (name, script) in SCRIPTS {
            if runs_script(machine, keeper, name) && !Path::new(&keeper.command[0]).exists() {
                write_public(&keeper.command[0], script, 0o755)?;
            }
        }

        if keeper.name == "systemd" && machine.has_systemd() {
            if !Path::new(ENCRYPTED_CREDENTIAL).exists() {
                run_tool("sh", &["-c", GENERATE_CREDENTIAL, ENCRYPTED_CREDENTIAL])?;
            }
        } else if let Some(path) = keeper.path.as_ref().filter(|path| !path.exists()) {
            machine.install_private(
                &path.to_string_lossy(),
                types::to_hex(&[OsEntropy.id(), OsEntropy.id()].concat()).as_bytes(),
            )?;
            machine.out.warn(&format!(
                "generated {}: it must survive a reboot, and must not be on the data disk",
                path.display()
            ));
        }
    }
    Ok(())
}

/// Gives a unit the devices and files that its keepers need.
pub(crate) fn grant_access(machine: &Machine<'_>, role: &str, keepers: &[KeeperConfig]) -> Result<(), Failure> {
    if !machine.has_systemd() {
        return Ok(());
    }

    let install_drop_in = |name: &str, text: &str| {
        let path = format!("/etc/systemd/system/cinnabar-{role}.service.d/{name}");
        if Path::new(&path).exists() { Ok(()) } else { write_public(&path, text, 0o644) }
    };

    for keeper in keepers {
        let token =
            if runs_script(machine, keeper, "transit") { keeper.command.last().map(PathBuf::from) } else { None };
        if runs_script(machine, keeper, "tpm") {
            install_drop_in("tpm.conf", include_str!("../../../../../../deploy/keepers/tpm.conf"))?;
            // Reapply the udev rules, because a TPM that was present before they were installed still belongs to root.
            run_tool("udevadm", &["trigger", "--settle", "--subsystem-match=tpmrm"])?;
            run_tool("gpasswd", &["--add", SERVICE_USER, "tss"])?;
        } else if keeper.name == "systemd" {
            install_drop_in("credential.conf", include_str!("../../../../../../deploy/keepers/credential.conf"))?;
        } else if let Some(file) = keeper.pin_file.as_ref().or(keeper.path.as_ref()).or(token.as_ref())
            && file.metadata().is_ok_and(|found| found.uid() == 0)
            && rustix::fs::access(file, rustix::fs::Access::WRITE_OK).is_ok()
        {
            run_tool("chown", &[SERVICE_USER, &file.to_string_lossy()])?;
            machine.out.say(&format!("{} now belongs to the user {SERVICE_USER}", file.display()));
        }
    }
    Ok(())
}

pub(crate) fn describe(keepers: &[KeeperConfig]) -> String {
    if keepers.is_empty() {
        "none".to_owned()
    } else {
        keepers.iter().map(|keeper| keeper.name.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// Says what it means to have no keeper, or only the TPM.
pub(crate) fn advise(keepers: &[KeeperConfig]) -> Option<String> {
    let advice = match keepers {
        [] => {
            "Without a keeper (auto-unseal), anyone who gets this machine's disk or an image of it can decrypt the \
             secrets.\nTo add one, see docs/operations/auto-unseal.md."
        }
        [only] if only.name == "tpm" => {
            "The keys are sealed to this machine's TPM, so the disk alone decrypts no secret.\nIf the TPM is lost, a \
             control node opens with the recovery key, and an edge joins again: see docs/operations/lost-keeper.md."
        }
        _ => return None,
    };
    Some(advice.to_owned())
}
