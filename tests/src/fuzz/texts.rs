//! Fuzzes the parsers of text that people and programs write: command lines, lookup URLs, connection strings, the forms of
//! an import, and the values that a template takes apart.

use std::ffi::OsString;

use cli_core::{Cli, connection_string::ConnectionString};
use import_file::{FileForm, ReadOptions, References};
use serde_json::Value;

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    // An error builds the whole grammar up to three times.
    Target::new("command_line", || list_seeds(COMMAND_LINES), fuzz_command_line)
        .with_words(&[" ", "--", "=", "-", "/", "@", ",", " --propose", " --help", " --yes", " -c ", " --format json"])
        .with_limits(512, 96 << 20)
        .suite_inputs(20),
    Target::new("lookup_url", || list_seeds(URLS), fuzz_url)
        .with_words(&["/", "%2F", "%ff", "&", "=", "?", "%22", "1y"]),
    Target::new("connection_string", || list_seeds(CONNECTION_STRINGS), fuzz_connection_string)
        .with_words(&["{user}", "{password}", "://", "@tcp(", "[::1]", ",", ";", ":", "'", "host=", "\u{e9}"])
        .with_limits(1 << 10, 2 << 20),
    // A reference can repeat a value, up to the size limit of each.
    Target::new("import_forms", || list_seeds(IMPORTS), fuzz_import_forms)
        .with_words(&["${A}", "${B:-", "}", "$'", "'", "\"", "\\", "\n", "export ", "# cinnabar ", "=="])
        .with_limits(1 << 10, 64 << 20),
    // Each level of nested JSON keeps its own text.
    Target::new("template_value", || list_seeds(VALUES), fuzz_template_value)
        .with_words(&["[", "]", "{\"a\":", "}", ",", "null", "1.10", "-0", "1e999", "\\ud800", "'", "$", "\\", "\r"])
        .with_limits(1 << 10, 8 << 20)
        .suite_inputs(300),
];

const COMMAND_LINES: &[&str] = &[
    "secret set shop/DB --propose=why --stages zone=a,50% --soak 5m",
    "exec shop --only DB --stop-signal INT --stop-timeout 20s -- printenv DB",
    "role grant ana admin@acme/project=shop --for 4h",
    "environment protect prod --approver ana,ben",
    "gateway run --config gateway.toml",
];

const URLS: &[&str] = &[
    "/v1/variables?wait=10s&using=%221a%22&program=7&failure=x",
    "/v1/accounts/acme/consumers/worker/shop/variables?max_age=5m&min_position=1.9",
    "/v1/secrets/shared%2FDB?version=2&result=error",
];

const CONNECTION_STRINGS: &[&str] = &[
    "postgres://{user}:{password}@one:5432,two/shop?sslmode=require",
    "{user}:{password}@tcp(db:3306)/shop?parseTime=true",
    "Host=db;Database=shop;User Id={user};Password='{password}'",
    r#"{"host": "db", "port": 5432, "password": "{password}"}"#,
];

const IMPORTS: &[&str] = &[
    "A=1\nB=\"${A}-${C:-none}\"\nC='$A'\nEMPTY=\n",
    "export A='it'\\''s'\ndeclare -x B=\"va\\\"l\"\nC=$'a\\nb'\n",
    "A=c2l4dGVlbiBieXRlcyAxNg==\n",
];

const VALUES: &[&str] =
    &[r#"{"user": "shop", "port": 5432, "ratio": 1.10, "hosts": ["a", null, true]}"#, r#""it's \"$so\"\n""#];

fn list_seeds(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn fuzz_command_line(bytes: &[u8]) -> Outcome {
    let line = format!("cinnabar {}", String::from_utf8_lossy(bytes));
    match Cli::parse_from_arguments(&Vec::from_iter(line.split(' ').map(OsString::from))) {
        Ok(cli) => Outcome::Read(format!("{} bytes", format!("{cli:?}").len())),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn fuzz_url(bytes: &[u8]) -> Outcome {
    let url = String::from_utf8_lossy(bytes);
    let (path, query) = url.split_once('?').unwrap_or((&url, ""));
    lookup_server::fuzz::describe_url(path, query).map_or_else(Outcome::Rejected, Outcome::Read)
}

fn fuzz_connection_string(bytes: &[u8]) -> Outcome {
    match ConnectionString::parse_template(&String::from_utf8_lossy(bytes)) {
        Some(parsed) => Outcome::Read(format!("{} servers", parsed.list_servers().len())),
        None => Outcome::Rejected("no login".to_owned()),
    }
}

/// Whatever a form reads must have valid names and sizes.
fn fuzz_import_forms(bytes: &[u8]) -> Outcome {
    let mut counts = Vec::new();
    for form in [FileForm::Env, FileForm::Export, FileForm::Docker] {
        for references in [References::Expand, References::Keep] {
            let options = ReadOptions { form: Some(form), references: Some(references), skip_empty: false };
            let entries = import_file::parse(bytes, options).unwrap_or_default();
            for entry in &entries {
                assert!(types::SecretName::new(&entry.name).is_ok(), "{form:?}: {:?}", entry.name);
                assert!(entry.value.len() <= types::VALUE_BYTES_MAX, "{form:?}: {} bytes", entry.value.len());
            }
            counts.push(entries.len());
        }
    }

    let summary = format!("{counts:?}");
    if counts.iter().any(|count| *count > 0) { Outcome::Read(summary) } else { Outcome::Rejected(summary) }
}

/// A filter either rejects a value, or writes it so that it is read back unchanged.
fn fuzz_template_value(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    let fill = |filters: &str| agent::fill_template(&format!("{{{{ secret('A') | {filters} }}}}"), &text);
    let parse_json = |json: &str| serde_json::from_str::<Value>(json).expect("it is JSON");

    assert_eq!(parse_json(&fill("tojson").expect("any text fits into JSON")), *text);
    assert_eq!(fill("b64encode | b64decode").as_deref(), Ok(&*text));

    let written = match fill("fromjson | tojson") {
        Ok(written) => written,
        Err(message) => return Outcome::Rejected(message),
    };
    assert_eq!(parse_json(&written), parse_json(&text));
    let others = ["fromjson", "fromjson | tojson(2)", "fromjson | join(',')", "fromjson | urlencode"];
    Outcome::Read(format!("{:?}", others.map(|filters| fill(filters).map(drop))))
}
