//! Runs `context exec` and `context env`, which put the context into the environment, where wrangler, Cloudflare's SDKs
//! and Terraform look for it.
//!
//! **Invariant**: The token appears on no terminal and in no argument. `exec` gives it to a single command, and `env`
//! writes it into a pipe for a shell that asks for it.

use std::{
    env,
    ffi::OsString,
    fs::{self, DirBuilder},
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, IsTerminal},
    os::unix::{
        fs::{DirBuilderExt, MetadataExt},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
};

use cli_core::{Contexts, Failure, Session, system::quote_for_shell};
use serde_json::{Map, Value};
use wire::v1;

/// Programs for Cloudflare's API read the token from this variable.
const TOKEN: &str = "CLOUDFLARE_API_TOKEN";
/// With these variables, programs would send the user's own key for Cloudflare to the cluster, in place of the token.
const OTHER_KEYS: [&str; 5] = ["CLOUDFLARE_API_KEY", "CLOUDFLARE_EMAIL", "CF_API_KEY", "CF_API_TOKEN", "CF_EMAIL"];

/// Runs the command in place of this process.
pub(super) async fn exec(session: &Session, command: Vec<OsString>) -> Result<(), Failure> {
    let (program, arguments) = command.split_first().ok_or_else(|| Failure::usage("specify a command to run"))?;
    let file = Contexts::path()?;
    let name = session.context_name()?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .envs(build_variables(session).await?)
        .env("CINNABAR_CONFIG", file)
        .env("CINNABAR_CONTEXT", name);
    for key in OTHER_KEYS {
        command.env_remove(key);
    }
    runtime::process::restore_inherited()
        .map_err(|error| Failure::failed(format!("cannot restore the umask and limits: {error}")))?;
    let error = command.exec();
    Err(Failure::failed(format!("cannot run {}: {error}", Path::new(program).display())))
}

/// Prints the variables as commands for a shell, or as a JSON object.
pub(super) async fn print(session: &Session) -> Result<(), Failure> {
    let hidden = io::stdout().is_terminal();
    let shown = build_variables(session).await?.into_iter().filter(|(name, _)| !(hidden && *name == TOKEN));
    if session.out.is_json() {
        let object: Map<String, Value> = shown.map(|(name, value)| (name.to_owned(), value.into())).collect();
        session.out.json(&object)?;
    } else {
        let lines: Vec<_> = shown.map(|(name, value)| format!("export {name}={}", quote_for_shell(&value))).collect();
        session.out.line(&format!("{}\nunset {}", lines.join("\n"), OTHER_KEYS.join(" ")))?;
    }
    if hidden {
        session.out.say(&format!(
            "{TOKEN} is not printed to a terminal: use eval \"$(cinnabar context env)\", or `cinnabar context \
             exec -- COMMAND`"
        ));
    }
    Ok(())
}

async fn build_variables(session: &Session) -> Result<Vec<(&'static str, String)>, Failure> {
    let contexts = session.contexts()?;
    let (name, context) = contexts.choose(session.global.context.as_deref())?;
    let account = find_account_id(session).await?;
    let control = session.find_live_address().await?;
    let base = format!("https://{control}{API_PATH}");
    // Another shell may trust other authorities, and use its file right now. So the file's name depends on its content,
    // and the content never changes.
    let file = |ending: &str, pem: &str| {
        write_for_others(&list_dirs()?, &format!("{}.{ending}-{:016x}.pem", make_file_name(name), checksum(pem)), pem)
    };
    // Node adds this file to its built-in authorities. Other programs trust only what is in their file, so that one
    // also needs the system's authorities.
    let for_node = file("ca", &join_authorities(read_path_variable(NODE_AUTHORITIES), &context.ca))?;
    let for_all = file("all-ca", &join_authorities(find_authority_files(), &context.ca))?;
    let mut variables = vec![
        ("CLOUDFLARE_API_BASE_URL", base.clone()),
        ("CLOUDFLARE_BASE_URL", base.clone()),
        // Older SDKs and Terraform providers know only these. They would send the token to Cloudflare.
        ("CLOUDFLARE_API_URL", base),
        ("CLOUDFLARE_API_HOSTNAME", control.clone()),
        ("CLOUDFLARE_API_BASE_PATH", API_PATH.to_owned()),
        ("CLOUDFLARE_ACCOUNT_ID", account),
        (NODE_AUTHORITIES, for_node.display().to_string()),
        ("WRANGLER_SEND_METRICS", "false".to_owned()),
    ];
    variables.extend(AUTHORITIES.map(|variable| (variable, for_all.display().to_string())));
    let direct =
        exempt_from_proxy(&control, &NO_PROXY.into_iter().filter_map(runtime::text_variable).collect::<Vec<_>>());
    variables.extend(NO_PROXY.map(|variable| (variable, direct.clone())));
    variables.push((TOKEN, context.token.clone()));
    Ok(variables)
}

/// The API of Cloudflare begins with this path, and so does ours.
const API_PATH: &str = "/client/v4";
/// These variables name the authorities for OpenSSL, Go and Terraform, for Python's `requests`, and for curl.
const AUTHORITIES: [&str; 3] = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"];
const NODE_AUTHORITIES: &str = "NODE_EXTRA_CA_CERTS";
/// These variables name the hosts that are called without a proxy. Programs read one or the other.
const NO_PROXY: [&str; 2] = ["no_proxy", "NO_PROXY"];
/// Linux distributions keep the authorities that they trust in one of these files.
const SYSTEM_AUTHORITIES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn read_path_variable(variable: &str) -> Option<PathBuf> {
    runtime::variable(variable).map(PathBuf::from)
}

/// Finds the files of the authorities that are trusted now. They are those that the user's variables name, or else the
/// system's file. So the command trusts nobody new but the cluster.
fn find_authority_files() -> Vec<PathBuf> {
    let named: Vec<_> = AUTHORITIES.into_iter().filter_map(read_path_variable).collect();
    if named.is_empty() {
        SYSTEM_AUTHORITIES.into_iter().map(PathBuf::from).filter(|path| path.exists()).take(1).collect()
    } else {
        named
    }
}

/// Joins the authorities in these files with the cluster's own. A text that is already there is not added again, for
/// example under a second `context exec`.
fn join_authorities(files: impl IntoIterator<Item = PathBuf>, own: &str) -> String {
    let mut texts: Vec<String> = Vec::new();
    for text in files.into_iter().filter_map(|file| fs::read_to_string(file).ok()).chain([own.to_owned()]) {
        if !texts.iter().any(|known| known.contains(text.trim())) {
            texts.push(text);
        }
    }
    texts.iter().map(|text| format!("{}\n", text.trim())).collect()
}

/// Adds the cluster to the hosts that are called without a proxy, because the proxy may not reach it.
fn exempt_from_proxy(control: &str, before: &[String]) -> String {
    let host = control.rsplit_once(':').map_or(control, |(host, _)| host).trim_start_matches('[').trim_end_matches(']');
    // A `*` means all hosts, but only if it stands alone.
    if before.iter().any(|hosts| hosts.trim() == "*") {
        return "*".to_owned();
    }
    let mut hosts: Vec<&str> = Vec::new();
    for host in before.iter().flat_map(|hosts| hosts.split(',')).map(str::trim).chain([host]) {
        if !host.is_empty() && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts.join(",")
}

/// Returns the id of the account in use, because those programs accept no names.
async fn find_account_id(session: &Session) -> Result<String, Failure> {
    let account = session.account()?;
    if account.parse::<types::AccountId>().is_ok() {
        return Ok(account);
    }
    let client = session.control()?;
    if !account.is_empty() {
        return Ok(client.show_account(v1::ShowAccountRequest { account }).await?.id);
    }
    let seen = client.list_accounts(v1::ListAccountsRequest { page: None }).await?.accounts;
    match &seen[..] {
        [only] => Ok(only.id.clone()),
        _ => Err(Failure::usage(format!(
            "this token has access to {} accounts: select one with `-a ACCOUNT`",
            seen.len()
        ))),
    }
}

/// Returns a number that tells texts apart, the same one in every process.
fn checksum(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// Makes the name of a context safe for a file name.
fn make_file_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || matches!(c, '-' | '_') { c } else { '_' }).collect()
}

/// Returns the directories to try for files that other programs read. The first is beside the contexts. It may be
/// read-only, so the user's runtime, cache and temporary directories follow.
fn list_dirs() -> Result<Vec<PathBuf>, Failure> {
    let contexts = Contexts::path()?;
    let dir = contexts.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    Ok([Some(dir), read_path_variable("XDG_RUNTIME_DIR"), read_path_variable("XDG_CACHE_HOME"), make_private_dir()]
        .into_iter()
        .flatten()
        .collect())
}

/// Makes a directory for this user alone among the temporary files. Others could put their own authorities into a
/// shared one.
fn make_private_dir() -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let dir = env::temp_dir().join(format!("cinnabar-{user}"));
    let _ = DirBuilder::new().mode(0o700).create(&dir);
    let found = fs::symlink_metadata(&dir).ok()?;
    (found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0).then_some(dir)
}

/// Writes a text without secrets into the first directory that allows it.
fn write_for_others(dirs: &[PathBuf], name: &str, text: &str) -> Result<PathBuf, Failure> {
    let mut rejected = Vec::new();
    for dir in dirs {
        let path = dir.join(name);
        if fs::read_to_string(&path).is_ok_and(|before| before == text) {
            return Ok(path);
        }
        match disk::replace_file(&path, text.as_bytes(), None) {
            Ok(()) => return Ok(path),
            Err(error) => rejected.push(format!("{}: {error}", path.display())),
        }
    }
    Err(Failure::failed(format!("cannot write the cluster's CA file for other programs: {}", rejected.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_back_what_was_quoted() {
        for value in ["plain", "it's", "$HOME `id` \\ \"x\"", "a\nb"] {
            let run =
                Command::new("sh").arg("-c").arg(format!("printf %s {}", quote_for_shell(value))).output().unwrap();
            assert_eq!(String::from_utf8(run.stdout).unwrap(), value);
        }
    }

    #[test]
    fn text_is_written_where_there_is_a_directory_that_takes_it_and_follows_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().join("missing"), dir.path().to_owned()];
        let first = write_for_others(&dirs, "a.ca.pem", "one").unwrap();
        assert_eq!((first.parent().unwrap(), fs::read_to_string(&first).unwrap().as_str()), (dir.path(), "one"));
        assert_eq!(write_for_others(&dirs, "a.ca.pem", "two").unwrap(), first);
        assert_eq!(fs::read_to_string(&first).unwrap(), "two");
        assert!(write_for_others(&dirs[..1], "a.ca.pem", "one").unwrap_err().to_string().contains("missing"));
        assert_eq!(make_file_name("../up here"), "___up_here");
    }

    #[test]
    fn authorities_of_the_user_stay_beside_the_clusters_and_come_once() {
        let dir = tempfile::tempdir().unwrap();
        let company = dir.path().join("company.pem");
        let all = dir.path().join("all.pem");
        fs::write(&company, "COMPANY\n").unwrap();
        let both = join_authorities([company.clone(), dir.path().join("missing")], "OWN\n");
        assert_eq!(both, "COMPANY\nOWN\n");
        fs::write(&all, &both).unwrap();
        assert_eq!(join_authorities([all, company], "OWN\n"), both, "also under `context exec` in `context exec`");
    }

    #[test]
    fn cluster_is_called_without_the_proxy_and_so_is_what_the_user_excepts() {
        assert_eq!(exempt_from_proxy("control-1.example:7400", &[]), "control-1.example");
        assert_eq!(exempt_from_proxy("[::1]:7400", &["localhost, 10.0.0.0/8,".to_owned()]), "localhost,10.0.0.0/8,::1");
        assert_eq!(exempt_from_proxy("a:1", &["a,b".to_owned(), "b,c".to_owned()]), "a,b,c");
        assert_eq!(exempt_from_proxy("a:1", &["*".to_owned()]), "*");
    }
}
