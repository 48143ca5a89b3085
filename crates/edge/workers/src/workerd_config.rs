//! The configuration of `workerd`, in the text form of Cap'n Proto.
//!
//! Each member of a [`Program`] is a service named `WORKER.VERSION`. A small companion worker reads its secrets from
//! the edge. The version's own code only gets an object with `get`, and can access neither the path nor the socket
//! behind it.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use runtime::config::WorkersConfig;
use zeroize::Zeroizing;

use crate::{
    front::CF_HEADER,
    plan::BindingPlan,
    process::{PROBE_SOCKET, WORKER_SOCKET},
    program::{Contents, Member, Program, Service},
};

const EDGE_SECRETS: &str = include_str!("edge_secrets.js");
const SECRET_BINDING: &str = include_str!("secret_binding.js");
const HELPERS: &str = include_str!("helpers.js");
/// The compatibility date of our built-in helper workers. Every supported `workerd` accepts it.
const HELPER_COMPATIBILITY_DATE: &str = "2025-01-01";

/// The inputs to a configuration.
pub(crate) struct ConfigInputs {
    pub(crate) config: Arc<WorkersConfig>,
    pub(crate) program: Arc<Program>,
    /// The modules and secrets of each version in the program.
    pub(crate) contents: BTreeMap<Service, Arc<Contents>>,
    /// The directory of the sockets.
    pub(crate) dir: PathBuf,
    /// The prefix of the lines that our log worker writes.
    pub(crate) log_prefix: String,
}

pub(crate) fn render_config(parts: &ConfigInputs) -> Zeroizing<String> {
    // Allocate the full capacity up front, because growing the string would leave copies of secrets in freed memory.
    let size = |contents: &Arc<Contents>| {
        let bytes = contents.modules.values().map(Bytes::len).chain(contents.secrets.values().map(|value| value.len()));
        4 * bytes.sum::<usize>() + 96 * 1024
    };
    let mut text = Zeroizing::new(String::with_capacity(parts.contents.values().map(size).sum()));

    // Writing to a String cannot fail.
    let _ = write_program(&mut text, parts);
    text
}

fn write_program(out: &mut String, parts: &ConfigInputs) -> fmt::Result {
    out.push_str(
        "using Workerd = import \"/workerd/workerd.capnp\";\n\nconst config :Workerd.Config = (\n  logging = \
         (structuredLogging = true),\n  services = [\n",
    );

    write_external_services(out, &parts.config)?;
    writeln!(
        out,
        "    (name = \"helpers\", worker = (modules = [(name = \"helpers.js\", esModule = {})], compatibilityDate \
         = {}, bindings = [(name = \"MARK\", text = {}), (name = \"EDGE\", service = \"edge\")])),",
        Text(HELPERS),
        Text(HELPER_COMPATIBILITY_DATE),
        Text(&parts.log_prefix)
    )?;
    for (service, member) in &parts.program.members {
        write_version(out, service, member, &parts.contents[service])?;
    }

    let module = format!("(name = \"cinnabar:secret\", internal = true, esModule = {})", Text(SECRET_BINDING));
    writeln!(out, "  ],\n  extensions = [(modules = [{module}])],\n  sockets = [")?;
    for (socket, service) in [(WORKER_SOCKET, parts.program.main.to_string()), (PROBE_SOCKET, "helpers".to_owned())] {
        let address = format!("unix:{}", parts.dir.join(socket).display());
        let http = format!("http = (forwardedProtoHeader = \"X-Forwarded-Proto\", cfBlobHeader = {})", Text(CF_HEADER));
        writeln!(
            out,
            "    (name = {}, address = {}, {http}, service = {}),",
            Text(socket),
            Text(&address),
            Text(&service)
        )?;
    }

    out.push_str("  ],\n);\n");
    Ok(())
}

/// The services outside of `workerd`: the edge, and what `fetch` reaches.
fn write_external_services(out: &mut String, config: &WorkersConfig) -> fmt::Result {
    write_edge_service(out, &config.edge.socket)?;
    match &config.workerd.proxy {
        Some(proxy) => {
            writeln!(
                out,
                "    (name = \"internet\", external = (address = {}, http = (style = proxy))),",
                Text(proxy.to_string())
            )
        }
        None => {
            let allow: Vec<String> = config.workerd.network.iter().map(|network| Text(network).to_string()).collect();
            let tls = "tlsOptions = (trustBrowserCas = true)";

            // Deny loopback unless it is explicitly allowed. For `workerd`, "private" includes this machine, where
            // health ports and other unauthenticated services listen.
            let has = |name: &str| config.workerd.network.iter().any(|network| network == name);
            let deny = if has("private") && !has("local") && !has("127.0.0.0/8") { "\"local\"" } else { "" };
            writeln!(
                out,
                "    (name = \"internet\", network = (allow = [{}], deny = [{deny}], {tls})),",
                allow.join(", ")
            )
        }
    }
}

fn write_edge_service(out: &mut String, socket: &Path) -> fmt::Result {
    writeln!(
        out,
        "    (name = \"edge\", external = (address = {}, http = ())),",
        Text(format!("unix:{}", socket.display()))
    )
}

fn write_version(out: &mut String, service: &Service, member: &Member, contents: &Contents) -> fmt::Result {
    let version = &member.plan;
    let secrets = format!("{service}.secrets");
    let paths: HashMap<String, &str> = version
        .bindings
        .iter()
        .filter_map(|binding| match binding {
            BindingPlan::Secret { store_id, secret_name, path, .. } => {
                Some((format!("{store_id}/{secret_name}"), path.as_str()))
            }
            _ => None,
        })
        .collect();
    if !paths.is_empty() {
        write_secrets_service(out, &secrets, &serde_json::to_string(&paths).unwrap_or_default())?;
    }

    writeln!(out, "    (name = {}, worker = (", Text(service.to_string()))?;
    writeln!(out, "      compatibilityDate = {},", Text(&contents.compatibility_date))?;
    let flags: Vec<String> = version.compatibility_flags.iter().map(|flag| Text(flag).to_string()).collect();
    writeln!(out, "      compatibilityFlags = [{}],", flags.join(", "))?;

    let props =
        serde_json::json!({ "worker": service.worker, "version": version.id, "paths": Vec::from_iter(paths.values()) })
            .to_string();
    writeln!(out, "      tails = [(name = \"helpers\", entrypoint = \"log\", props = (json = {}))],", Text(&props))?;
    out.push_str("      cacheApiOutbound = (name = \"helpers\", entrypoint = \"cache\"),\n");

    out.push_str("      modules = [\n");
    // Write the main module first, because `workerd` uses the first module as the entry point.
    let (main, others): (Vec<_>, Vec<_>) =
        version.modules.iter().partition(|module| module.name == version.main_module);
    for module in main.into_iter().chain(others) {
        let bytes = contents.modules.get(&module.hash).map(Bytes::as_ref).unwrap_or_default();
        // Strip `./`, because `workerd` resolves an import of `./NAME` to the module `NAME`.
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
        write_binding(out, binding, &secrets, member, contents)?;
    }
    out.push_str("      ],\n    )),\n");
    Ok(())
}

/// The service that reads secrets at the edge. `paths` is a JSON object.
fn write_secrets_service(out: &mut String, name: &str, paths: &str) -> fmt::Result {
    writeln!(
        out,
        "    (name = {}, worker = (modules = [(name = \"secrets.js\", esModule = {})], compatibilityDate = {}, \
         bindings = [(name = \"EDGE\", service = \"edge\"), (name = \"PATHS\", json = {})])),",
        Text(name),
        Text(EDGE_SECRETS),
        Text(HELPER_COMPATIBILITY_DATE),
        Text(paths)
    )
}

fn write_binding(
    out: &mut String,
    binding: &BindingPlan,
    secrets: &str,
    member: &Member,
    contents: &Contents,
) -> fmt::Result {
    match binding {
        BindingPlan::Secret { name, store_id, secret_name, .. } => {
            let props = serde_json::json!({ "store_id": store_id, "secret_name": secret_name }).to_string();
            writeln!(
                out,
                "        (name = {}, wrapped = (moduleName = \"cinnabar:secret\", innerBindings = [",
                Text(name)
            )?;
            write_secret_binding(out, "secret", secrets, &props)?;
            writeln!(out, "        ])),")
        }
        BindingPlan::OwnSecret { name, .. } => {
            let value = contents.secrets.get(name).map(|value| value.as_slice()).unwrap_or_default();
            writeln!(out, "        (name = {}, text = {}),", Text(name), Text(value))
        }
        BindingPlan::Text { name, text } => writeln!(out, "        (name = {}, text = {}),", Text(name), Text(text)),
        BindingPlan::Json { name, json } => writeln!(out, "        (name = {}, json = {}),", Text(name), Text(json)),
        BindingPlan::Worker { name, worker, entrypoint, props } => {
            let Some(called) = member.calls.get(worker) else {
                return writeln!(out, "        (name = {}, service = \"helpers\"),", Text(name));
            };
            let entrypoint =
                entrypoint.as_ref().map(|class| format!(", entrypoint = {}", Text(class))).unwrap_or_default();
            let props = props.as_ref().map(|json| format!(", props = (json = {})", Text(json))).unwrap_or_default();
            writeln!(
                out,
                "        (name = {}, service = (name = {}{entrypoint}{props})),",
                Text(name),
                Text(called.to_string())
            )
        }
    }
}

fn write_secret_binding(out: &mut String, name: &str, service: &str, props: &str) -> fmt::Result {
    let entrypoint = "entrypoint = \"SecretsStoreSecret\"";
    writeln!(
        out,
        "        (name = {}, service = (name = {}, {entrypoint}, props = (json = {}))),",
        Text(name),
        Text(service),
        Text(props)
    )
}

/// Renders a configuration for a self-managed `workerd`. Its worker reads the secrets that are bound to a consumer,
/// such as `worker/shop`.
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

    out.push_str("      ]\n    )),\n    # These two services fetch each value from the edge.\n");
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
        // Write empty data as `""`, because `0x""` is not a valid literal.
        f.write_str(if self.0.is_empty() { "\"" } else { "0x\"" })?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capnp_text_and_data_literals_are_escaped() {
        assert_eq!(Text("a\"b\\c\nd\u{e9}\0").to_string(), r#""a\"b\\c\x0ad\xc3\xa9\x00""#);
        assert_eq!(Data(&[0, 255]).to_string(), r#"0x"00ff""#);
        assert_eq!(Data(&[]).to_string(), r#""""#);
    }
}
