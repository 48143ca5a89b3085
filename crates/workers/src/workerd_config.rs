//! The configuration of `workerd`, in the text form of Cap'n Proto.
//!
//! Each version is a service of its own, named `WORKER.VERSION`, with a socket of its own. Beside it stands a small worker that reads its secrets
//! from the edge: the version's own code gets an object with `get`, and reaches neither the path nor the socket behind it.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::{self, Write},
    path::Path,
};

use bytes::Bytes;
use runtime::config::WorkersConfig;
use zeroize::Zeroizing;

use crate::plan::{AccountPlan, BindingPlan, VersionPlan, WorkerPlan};

const EDGE_SECRETS: &str = include_str!("edge_secrets.js");
const LOG_TAIL: &str = include_str!("log_tail.js");
/// The compatibility date of our own helper workers. Every supported `workerd` knows it.
const OWN_DATE: &str = "2025-01-01";
/// Stands in for a worker that is bound and not deployed, or does not start.
const ABSENT: &str =
    r#"export default { fetch() { return new Response("this worker is not deployed here, or does not start\n", { status: 503 }); } };"#;

/// The modules and secrets of versions.
#[derive(Default)]
pub(crate) struct Contents {
    /// The content of each module, by its hash.
    pub(crate) modules: HashMap<String, Bytes>,
    /// The workers' own secrets, by path.
    pub(crate) secrets: HashMap<String, Zeroizing<Vec<u8>>>,
}

/// A configuration is made of these and the plan.
pub(crate) struct Parts<'a> {
    pub(crate) config: &'a WorkersConfig,
    /// The folder of the sockets.
    pub(crate) folder: &'a Path,
    pub(crate) contents: &'a Contents,
    /// The services that are started.
    pub(crate) chosen: &'a BTreeSet<String>,
    /// The prefix of the lines that our log worker writes.
    pub(crate) mark: &'a str,
}

/// A version with the name of its service.
pub(crate) struct Service<'a> {
    pub(crate) name: String,
    pub(crate) worker: &'a WorkerPlan,
    pub(crate) version: &'a VersionPlan,
}

pub(crate) fn list_services(plan: &AccountPlan) -> Vec<Service<'_>> {
    let versions = plan.workers.iter().flat_map(|worker| worker.versions.iter().map(move |version| (worker, version)));
    versions.map(|(worker, version)| Service { name: service_name(worker, version), worker, version }).collect()
}

pub(crate) fn service_name(worker: &WorkerPlan, version: &VersionPlan) -> String {
    format!("{}.{}", worker.name, version.id)
}

/// The configuration for an account.
pub(crate) fn render_config(plan: &AccountPlan, parts: &Parts<'_>) -> Zeroizing<String> {
    // Allocate all at once, because a string that grows leaves copies of secrets behind.
    let modules: usize = parts.contents.modules.values().map(Bytes::len).sum();
    let versions: usize = plan.workers.iter().map(|worker| worker.versions.len()).sum();
    let mut text = Zeroizing::new(String::with_capacity(4 * modules + 96 * 1024 * versions + 64 * 1024));
    // Writing to a String cannot fail.
    let _ = write_account(&mut text, plan, parts);
    text
}

fn write_account(out: &mut String, plan: &AccountPlan, parts: &Parts<'_>) -> fmt::Result {
    let mut started = list_services(plan);
    started.retain(|service| parts.chosen.contains(&service.name));
    out.push_str("using Workerd = import \"/workerd/workerd.capnp\";\n\nconst config :Workerd.Config = (\n  logging = (structuredLogging = true),\n  services = [\n");
    write_outside(out, parts.config)?;
    writeln!(
        out,
        "    (name = \"log\", worker = (modules = [(name = \"log.js\", esModule = {})], compatibilityDate = {}, bindings = [(name = \"MARK\", text = {})])),",
        Text(LOG_TAIL),
        Text(OWN_DATE),
        Text(parts.mark)
    )?;
    writeln!(
        out,
        "    (name = \"absent\", worker = (modules = [(name = \"absent.js\", esModule = {})], compatibilityDate = {})),",
        Text(ABSENT),
        Text(OWN_DATE)
    )?;
    for service in &started {
        write_version(out, plan, service, parts)?;
    }
    out.push_str("  ],\n  sockets = [\n");
    for Service { name: service, version, .. } in started {
        let address = format!("unix:{}", socket_path(parts.folder, &version.id).display());
        let http = "http = (forwardedProtoHeader = \"X-Forwarded-Proto\")";
        writeln!(out, "    (name = {0}, address = {1}, {http}, service = {0}),", Text(&service), Text(&address))?;
    }
    out.push_str("  ],\n);\n");
    Ok(())
}

pub(crate) fn socket_path(folder: &Path, version: &str) -> std::path::PathBuf {
    folder.join(version)
}

/// The services outside of `workerd`: the edge, and what `fetch` reaches.
fn write_outside(out: &mut String, config: &WorkersConfig) -> fmt::Result {
    write_edge_service(out, &config.edge.socket)?;
    match &config.workerd.proxy {
        Some(proxy) => {
            writeln!(out, "    (name = \"internet\", external = (address = {}, http = (style = proxy))),", Text(proxy.to_string()))
        }
        None => {
            let allow: Vec<String> = config.workerd.network.iter().map(|network| Text(network).to_string()).collect();
            let tls = "tlsOptions = (trustBrowserCas = true)";
            writeln!(out, "    (name = \"internet\", network = (allow = [{}], {tls})),", allow.join(", "))
        }
    }
}

fn write_edge_service(out: &mut String, socket: &Path) -> fmt::Result {
    writeln!(out, "    (name = \"edge\", external = (address = {}, http = ())),", Text(format!("unix:{}", socket.display())))
}

fn write_version(out: &mut String, plan: &AccountPlan, service: &Service<'_>, parts: &Parts<'_>) -> fmt::Result {
    let Service { name: service, worker, version } = service;
    let secrets = format!("{service}.secrets");
    let paths: HashMap<String, &str> = version
        .bindings
        .iter()
        .filter_map(|binding| match binding {
            BindingPlan::Secret { store_id, secret_name, path, .. } => Some((format!("{store_id}/{secret_name}"), path.as_str())),
            _ => None,
        })
        .collect();
    write_secrets_service(out, &secrets, &serde_json::to_string(&paths).unwrap_or_default())?;
    writeln!(out, "    (name = {}, worker = (", Text(&service))?;
    writeln!(out, "      compatibilityDate = {},", Text(&version.compatibility_date))?;
    let flags: Vec<String> = version.compatibility_flags.iter().map(|flag| Text(flag).to_string()).collect();
    writeln!(out, "      compatibilityFlags = [{}],", flags.join(", "))?;
    let props = serde_json::json!({ "worker": worker.name, "version": version.id }).to_string();
    writeln!(out, "      tails = [(name = \"log\", props = (json = {}))],", Text(&props))?;
    out.push_str("      modules = [\n");
    // The first one answers requests.
    let (main, others): (Vec<_>, Vec<_>) = version.modules.iter().partition(|module| module.name == version.main_module);
    for module in main.into_iter().chain(others) {
        let bytes = parts.contents.modules.get(&module.hash).map(Bytes::as_ref).unwrap_or_default();
        // Imports are written `./NAME`, and found under NAME.
        let name = module.name.trim_start_matches("./");
        let field = match module.kind.as_str() {
            "commonjs" => "commonJsModule",
            kind @ ("text" | "data" | "wasm" | "json") => kind,
            _ => "esModule",
        };
        let content: &dyn fmt::Display = if matches!(field, "data" | "wasm") { &Data(bytes) } else { &Text(bytes) };
        writeln!(out, "        (name = {}, {field} = {content}),", Text(name))?;
    }
    out.push_str("      ],\n      bindings = [\n");
    for binding in &version.bindings {
        write_binding(out, plan, &secrets, binding, parts)?;
    }
    out.push_str("      ],\n    )),\n");
    Ok(())
}

/// The service that reads secrets at the edge. `paths` is a JSON object.
fn write_secrets_service(out: &mut String, name: &str, paths: &str) -> fmt::Result {
    writeln!(
        out,
        "    (name = {}, worker = (modules = [(name = \"secrets.js\", esModule = {})], compatibilityDate = {}, bindings = [(name = \"EDGE\", service = \"edge\"), (name = \"PATHS\", json = {})])),",
        Text(name),
        Text(EDGE_SECRETS),
        Text(OWN_DATE),
        Text(paths)
    )
}

fn write_binding(out: &mut String, plan: &AccountPlan, secrets: &str, binding: &BindingPlan, parts: &Parts<'_>) -> fmt::Result {
    match binding {
        BindingPlan::Secret { name, store_id, secret_name, .. } => {
            let props = serde_json::json!({ "store_id": store_id, "secret_name": secret_name }).to_string();
            write_secret_binding(out, name, secrets, &props)
        }
        BindingPlan::OwnSecret { name, path, .. } => {
            let value = parts.contents.secrets.get(path).map(|value| value.as_slice()).unwrap_or_default();
            writeln!(out, "        (name = {}, text = {}),", Text(name), Text(value))
        }
        BindingPlan::Text { name, text } => writeln!(out, "        (name = {}, text = {}),", Text(name), Text(text)),
        BindingPlan::Json { name, json } => writeln!(out, "        (name = {}, json = {}),", Text(name), Text(json)),
        BindingPlan::Worker { name, worker, entrypoint, .. } => {
            let other = plan.workers.iter().find(|other| other.name == *worker);
            let running = other.and_then(|other| Some(service_name(other, other.main_version()?)));
            match (running.filter(|service| parts.chosen.contains(service)), entrypoint) {
                (Some(service), Some(class)) => {
                    writeln!(out, "        (name = {}, service = (name = {}, entrypoint = {})),", Text(name), Text(&service), Text(class))
                }
                (Some(service), None) => writeln!(out, "        (name = {}, service = {}),", Text(name), Text(&service)),
                (None, _) => writeln!(out, "        (name = {}, service = \"absent\"),", Text(name)),
            }
        }
    }
}

fn write_secret_binding(out: &mut String, name: &str, service: &str, props: &str) -> fmt::Result {
    let entrypoint = "entrypoint = \"SecretsStoreSecret\"";
    writeln!(out, "        (name = {}, service = (name = {}, {entrypoint}, props = (json = {}))),", Text(name), Text(service), Text(props))
}

/// A configuration for a `workerd` that somebody else runs. Its worker reads what is bound to a consumer, such as `worker/shop`.
pub fn render_consumer_config(consumer: &str, names: &[String], edge: &Path) -> String {
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = write_consumer_config(&mut out, consumer, names, edge);
    out
}

fn write_consumer_config(out: &mut String, consumer: &str, names: &[String], edge: &Path) -> fmt::Result {
    out.push_str(
        r#"# Run it with: workerd serve THIS_FILE. Change the worker and the address to yours.
using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  sockets = [(name = "http", address = "127.0.0.1:8080", http = (), service = "main")],
  services = [
    (name = "main", worker = (
      modules = [(name = "worker.js", esModule = embed "worker.js")],
      compatibilityDate = "2025-09-01",
      bindings = [
"#,
    );
    for name in names {
        let props = serde_json::json!({ "store_id": "", "secret_name": name }).to_string();
        write_secret_binding(out, name, "cinnabar-secrets", &props)?;
    }
    out.push_str("      ]\n    )),\n    # These two ask the edge for each value.\n");
    write_edge_service(out, edge)?;
    let paths = serde_json::json!({ "*": format!("/v1/consumers/{consumer}/secrets/*") }).to_string();
    write_secrets_service(out, "cinnabar-secrets", &paths)?;
    out.push_str("  ]\n);\n");
    Ok(())
}

/// Writes a text literal of Cap'n Proto. Bytes other than printable ASCII are escaped one by one.
struct Text<T>(T);

impl<T: AsRef<[u8]>> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for &byte in self.0.as_ref() {
            match byte {
                b'"' | b'\\' => write!(f, "\\{}", char::from(byte))?,
                b' '..=b'~' => f.write_char(char::from(byte))?,
                _ => write!(f, "\\x{byte:02x}")?,
            }
        }
        f.write_char('"')
    }
}

/// Writes a data literal of Cap'n Proto.
struct Data<'a>(&'a [u8]);

impl fmt::Display for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("0x\"")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_would_end_a_string_or_break_a_line_is_escaped() {
        assert_eq!(Text("a\"b\\c\nd\u{e9}\0").to_string(), r#""a\"b\\c\x0ad\xc3\xa9\x00""#);
        assert_eq!(Data(&[0, 255]).to_string(), r#"0x"00ff""#);
    }
}
