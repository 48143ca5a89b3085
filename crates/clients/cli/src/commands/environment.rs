//! Runs `context exec` and `context env`, which put the context into the environment, where wrangler, Cloudflare's SDKs,
//! Terraform and our client libraries look for it.
//!
//! **Invariant**: The token never appears on a terminal or in an argument. `exec` passes it to a single command, and
//! `env` prints it only if stdout is redirected, for a shell to evaluate.

use std::{
    env,
    ffi::OsString,
    fs::{self, DirBuilder},
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, IsTerminal},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use cli_core::{Contexts, Failure, Session, system::quote_for_shell};
use serde_json::{Map, Value};
use wire::v1;

/// Cloudflare API clients read the token from this variable.
const TOKEN_VARIABLE: &str = "CLOUDFLARE_API_TOKEN";
/// The variables to unset, because clients would otherwise send the user's Cloudflare credentials to the cluster
/// instead of the token.
const CREDENTIAL_VARIABLES: [&str; 5] =
    ["CLOUDFLARE_API_KEY", "CLOUDFLARE_EMAIL", "CF_API_KEY", "CF_API_TOKEN", "CF_EMAIL"];

/// Runs the command in place of this process.
pub(super) async fn exec(session: &Session, command: Vec<OsString>) -> Result<(), Failure> {
    let program = command.first().ok_or_else(|| Failure::usage("specify a command to run"))?;
    let variables = build_variables(session).await?;
    let library_variables = build_library_variables(session)?;
    let saved = if session.uses_variables() { None } else { Some((Contexts::path()?, session.context_name()?)) };

    let error = runtime::child::become_program(&command, |command| {
        command.envs(variables).envs(library_variables);
        if let Some((file, name)) = saved {
            command.env("CINNABAR_CONFIG", file).env("CINNABAR_CONTEXT", name);
        }
        for key in CREDENTIAL_VARIABLES {
            command.env_remove(key);
        }
    });
    Err(Failure::failed(format!("cannot run {}: {error}", Path::new(program).display())))
}

/// Prints the variables as commands for a shell, or as a JSON object.
pub(super) async fn print(session: &Session) -> Result<(), Failure> {
    let hide_token = io::stdout().is_terminal();
    let is_secret =
        |name: &str, value: &str| name == TOKEN_VARIABLE || HTTPS_PROXY.contains(&name) && value.contains('@');
    let shown =
        build_variables(session).await?.into_iter().filter(|(name, value)| !(hide_token && is_secret(name, value)));

    if session.out.is_json() {
        let object: Map<String, Value> = shown.map(|(name, value)| (name.to_owned(), value.into())).collect();
        session.out.json(&object)?;
    } else {
        let lines: Vec<_> = shown.map(|(name, value)| format!("export {name}={}", quote_for_shell(&value))).collect();
        session.out.line(&format!("{}\nunset {}", lines.join("\n"), CREDENTIAL_VARIABLES.join(" ")))?;
    }

    if hide_token {
        session.out.say(&format!(
            "{TOKEN_VARIABLE} is not printed to a terminal: use eval \"$(cinnabar context env)\", or `cinnabar context \
             exec -- COMMAND`"
        ));
    }
    Ok(())
}

/// Another shell may be using a bundle with different CAs. The file name therefore includes a checksum, so an existing
/// file's content never changes.
fn write_bundle(context: &str, suffix: &str, pem: &str) -> Result<PathBuf, Failure> {
    let name = format!("{}.{suffix}-{:016x}.pem", sanitize_file_name(context), checksum(pem));
    write_public_file(&list_dirs()?, &name, pem)
}

/// Lists the settings of the client libraries. Their names begin with `CINNABAR_CONTEXT_`, which only the libraries read.
/// The usual names would override the settings of any other context that a nested command names.
fn build_library_variables(session: &Session) -> Result<Vec<(String, String)>, Failure> {
    let context = session.context()?;
    let ca_file = write_bundle(&session.context_name()?, "own-ca", &context.ca)?;
    let settings = [
        ("CONTROL", context.addresses().join(",")),
        ("CA_FILE", ca_file.display().to_string()),
        ("ACCOUNT", session.account()?),
        ("TOKEN", context.token),
        ("PROXY", context.proxy.unwrap_or_default()),
    ];

    let mut variables = Vec::new();
    for (setting, value) in settings {
        // A library prefers the usual name, and a nested command needs it if there is no saved context.
        let usual = format!("CINNABAR_{setting}");
        let needs_usual_name = match setting {
            "TOKEN" => session.uses_variables(),
            "PROXY" => session.global.proxy.is_some(),
            _ => runtime::variable(&usual).is_some(),
        };
        if needs_usual_name {
            variables.push((usual, value.clone()));
        }
        variables.push((format!("CINNABAR_CONTEXT_{setting}"), value));
    }
    Ok(variables)
}

async fn build_variables(session: &Session) -> Result<Vec<(&'static str, String)>, Failure> {
    let name = &session.context_name()?;
    let context = session.context()?;
    let account = find_account_id(session).await?;
    let control = session.find_live_address().await?;
    let base = format!("https://{control}{API_PATH}");

    // Node.js adds its bundle to its built-in CAs. Other programs trust only their bundle, so it must include the
    // system's CAs.
    let for_node = write_bundle(name, "ca", &join_authorities(read_path_variable(NODE_CA_VARIABLE), &context.ca))?;
    let for_all = write_bundle(name, "all-ca", &join_authorities(find_authority_files(), &context.ca))?;

    let mut variables = vec![
        ("CLOUDFLARE_API_BASE_URL", base.clone()),
        ("CLOUDFLARE_BASE_URL", base.clone()),
        // Older SDKs and Terraform providers take the API's address only from the following variables. Without them,
        // those clients would send the token to Cloudflare.
        ("CLOUDFLARE_API_URL", base),
        ("CLOUDFLARE_API_HOSTNAME", control.clone()),
        ("CLOUDFLARE_API_BASE_PATH", API_PATH.to_owned()),
        ("CLOUDFLARE_ACCOUNT_ID", account),
        (NODE_CA_VARIABLE, for_node.display().to_string()),
        ("WRANGLER_SEND_METRICS", "false".to_owned()),
    ];
    variables.extend(CA_VARIABLES.map(|variable| (variable, for_all.display().to_string())));

    // Let the programs reach the cluster in the same way as this one.
    let proxy = session.context()?.proxy.unwrap_or_default();
    if cli_core::read_proxy(Some(&proxy))?.is_some() {
        variables.extend(HTTPS_PROXY.map(|variable| (variable, proxy.clone())));
    } else {
        let exempt: Vec<_> = NO_PROXY.into_iter().filter_map(runtime::text_variable).collect();
        let direct = exempt_from_proxy(&control, &exempt);
        variables.extend(NO_PROXY.map(|variable| (variable, direct.clone())));
    }

    variables.push((TOKEN_VARIABLE, context.token.clone()));
    Ok(variables)
}

/// The base path of Cloudflare's API, and of ours.
const API_PATH: &str = "/client/v4";
/// The variables that select the CA bundle: for OpenSSL, Go and Terraform; for Python's `requests`; and for curl.
const CA_VARIABLES: [&str; 3] = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"];
const NODE_CA_VARIABLE: &str = "NODE_EXTRA_CA_CERTS";
const HTTPS_PROXY: [&str; 2] = ["https_proxy", "HTTPS_PROXY"];
/// These variables name the hosts that are called without a proxy. Programs read one or the other.
const NO_PROXY: [&str; 2] = ["no_proxy", "NO_PROXY"];
/// Where Linux distributions and macOS keep their CA bundle.
const SYSTEM_CA_FILES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn read_path_variable(variable: &str) -> Option<PathBuf> {
    runtime::variable(variable).map(PathBuf::from)
}

/// Finds the CA bundles that the user already trusts: the files named in `CA_VARIABLES`, or else the system's bundle.
fn find_authority_files() -> Vec<PathBuf> {
    let named: Vec<_> = CA_VARIABLES.into_iter().filter_map(read_path_variable).collect();
    if named.is_empty() {
        SYSTEM_CA_FILES.into_iter().map(PathBuf::from).filter(|path| path.exists()).take(1).collect()
    } else {
        named
    }
}

/// Concatenates the CA bundles in `files` and the cluster's CA. Skips duplicates, as in a nested `context exec`.
fn join_authorities(files: impl IntoIterator<Item = PathBuf>, cluster_ca: &str) -> String {
    let mut texts: Vec<String> = Vec::new();
    for text in files.into_iter().filter_map(|file| fs::read_to_string(file).ok()).chain([cluster_ca.to_owned()]) {
        if !texts.iter().any(|known| known.contains(text.trim())) {
            texts.push(text);
        }
    }
    texts.iter().map(|text| format!("{}\n", text.trim())).collect()
}

/// Adds the cluster to the hosts that are called without a proxy, because the proxy may not reach it.
fn exempt_from_proxy(control: &str, existing: &[String]) -> String {
    let host = control.rsplit_once(':').map_or(control, |(host, _)| host).trim_start_matches('[').trim_end_matches(']');
    // Append nothing to `*`, because it means all hosts only when it stands alone.
    if existing.iter().any(|hosts| hosts.trim() == "*") {
        return "*".to_owned();
    }

    let mut hosts: Vec<&str> = Vec::new();
    for host in existing.iter().flat_map(|hosts| hosts.split(',')).map(str::trim).chain([host]) {
        if !host.is_empty() && !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts.join(",")
}

/// Returns the id of the current account, because Cloudflare clients do not accept account names.
async fn find_account_id(session: &Session) -> Result<String, Failure> {
    let account = session.account()?;
    if account.parse::<types::AccountId>().is_ok() {
        return Ok(account);
    }

    let client = session.control()?;
    if !account.is_empty() {
        return Ok(client.show_account(v1::ShowAccountRequest { account }).await?.id);
    }

    let v1::ListAccountsReply { accounts, next_page } =
        client.list_accounts(v1::ListAccountsRequest { page: None }).await?;
    let more_than = if next_page.is_empty() { "" } else { "more than " };
    match &accounts[..] {
        [only] => Ok(only.id.clone()),
        _ => Err(Failure::usage(format!(
            "this token has access to {more_than}{} accounts: select one with `-a ACCOUNT`",
            accounts.len()
        ))),
    }
}

/// A hash that is stable across processes.
fn checksum(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// Makes the name of a context safe for a file name.
fn sanitize_file_name(name: &str) -> String {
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

/// Creates a temporary directory that only this user can access. In a shared one, other users could plant their own
/// CAs.
fn make_private_dir() -> Option<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let dir = env::temp_dir().join(format!("cinnabar-{user}"));
    let _ = DirBuilder::new().mode(0o700).create(&dir);

    let metadata = fs::symlink_metadata(&dir).ok()?;
    (metadata.is_dir() && metadata.uid() == user && metadata.mode() & 0o077 == 0).then_some(dir)
}

/// Writes non-secret text to the first writable directory.
fn write_public_file(dirs: &[PathBuf], name: &str, text: &str) -> Result<PathBuf, Failure> {
    let mut errors = Vec::new();
    for dir in dirs {
        let path = dir.join(name);
        if fs::read_to_string(&path).is_ok_and(|existing| existing == text) {
            return Ok(path);
        }
        match disk::replace_file(&path, text.as_bytes(), None) {
            Ok(()) => return Ok(path),
            Err(error) => errors.push(format!("{}: {error}", path.display())),
        }
    }

    Err(Failure::failed(format!("cannot write the cluster's CA file for other programs: {}", errors.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_quoting_round_trips() {
        for value in ["plain", "it's", "$HOME `id` \\ \"x\"", "a\nb"] {
            let run = std::process::Command::new("sh")
                .arg("-c")
                .arg(format!("printf %s {}", quote_for_shell(value)))
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(run.stdout).unwrap(), value);
        }
    }

    #[test]
    fn ca_file_is_written_to_first_writable_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().join("missing"), dir.path().to_owned()];

        let first = write_public_file(&dirs, "a.ca.pem", "one").unwrap();
        assert_eq!((first.parent().unwrap(), fs::read_to_string(&first).unwrap().as_str()), (dir.path(), "one"));

        assert_eq!(write_public_file(&dirs, "a.ca.pem", "two").unwrap(), first);
        assert_eq!(fs::read_to_string(&first).unwrap(), "two");

        assert!(write_public_file(&dirs[..1], "a.ca.pem", "one").unwrap_err().to_string().contains("missing"));
        assert_eq!(sanitize_file_name("../up here"), "___up_here");
    }

    #[test]
    fn ca_bundles_are_joined_without_duplicates() {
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
    fn cluster_host_is_appended_to_no_proxy_variable() {
        assert_eq!(exempt_from_proxy("control-1.example:7400", &[]), "control-1.example");
        assert_eq!(exempt_from_proxy("[::1]:7400", &["localhost, 10.0.0.0/8,".to_owned()]), "localhost,10.0.0.0/8,::1");
        assert_eq!(exempt_from_proxy("a:1", &["a,b".to_owned(), "b,c".to_owned()]), "a,b,c");
        assert_eq!(exempt_from_proxy("a:1", &["*".to_owned()]), "*");
    }
}
