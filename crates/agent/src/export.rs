//! Runs `app export`, which prints the variables that `exec` would pass, as a file that `app create --from` accepts.

use std::collections::BTreeMap;

use cli_core::{AppExport, ExportForm, Failure, Session};
use wire::ReaderKind;
use zeroize::Zeroizing;

use crate::{
    edge_reader::EdgeReader,
    variables::{self, Variable, VariableChoice},
};

struct Exported {
    variable: Variable,
    value: Zeroizing<String>,
}

pub(crate) async fn run(session: &Session, arguments: AppExport) -> Result<(), Failure> {
    // The values end up in a file, so the edge must count this client as a holder.
    let consumer = session.consumer_at_edge(&arguments.app)?;
    let edge = EdgeReader::new(session, consumer, &arguments.source, ReaderKind::Unmarked, String::new()).await?;

    let listed = edge.list_bound().await?;
    let VariableChoice { variables, skipped, .. } = variables::choose(&listed, &(&arguments.names).into(), None)?;
    let outcomes = edge.get_many(variables.iter().map(Variable::to_wanted).collect()).await?;

    let mut exported = Vec::new();
    for (variable, outcome) in variables.into_iter().zip(outcomes) {
        let found = outcome.map_err(|error| Failure::for_value(&variable.name, &error))?;
        let Ok(text) = std::str::from_utf8(&Zeroizing::new(found.value)).map(str::to_owned) else {
            return Err(Failure::usage(format!(
                "{} is not text, so nothing was exported: read it with `cinnabar get --raw`, and export the others \
                 with --only",
                variable.name
            )));
        };
        exported.push(Exported { variable, value: Zeroizing::new(text) });
    }

    for reason in &skipped {
        session.out.warn(reason);
    }
    if arguments.form == Some(ExportForm::Json) || arguments.form.is_none() && session.out.is_json() {
        let values = exported.iter().map(|entry| (entry.variable.name.as_str(), entry.value.as_str()));
        return session.out.json(&BTreeMap::from_iter(values));
    }
    let text = format_env(&exported)?;
    warn_about_other_parsers(session, &exported);
    session.out.value(text.as_bytes(), false)
}

/// No quoting means the same to all loaders. python-dotenv, for example, expands `${` even in single quotes.
fn warn_about_other_parsers(session: &Session, exported: &[Exported]) {
    const NAMED_MAX: usize = 10;
    let is_fragile = |entry: &&Exported| entry.value.contains(['\\', '\r']) || entry.value.contains("${");
    let names: Vec<_> = exported.iter().filter(is_fragile).map(|entry| entry.variable.name.clone()).collect();

    if !names.is_empty() {
        session.out.warn(&format!(
            "warning: some .env loaders would change these values, so use --as json for other programs: {}",
            types::join_first(&names, NAMED_MAX)
        ));
    }
}

/// Formats a `.env` file, with each variable's source in a comment.
fn format_env(exported: &[Exported]) -> Result<Zeroizing<String>, Failure> {
    let mut text = Zeroizing::new(String::new());
    for Exported { variable, value } in exported {
        let line = import_file::format_env_line(&variable.name, value).ok_or_else(|| {
            Failure::usage(format!(
                "{} cannot be written unambiguously in a .env file, so nothing was exported: add --as json",
                variable.name
            ))
        })?;
        text.extend([line.as_str(), " # ", &variable.path(), "\n"]);
    }
    Ok(text)
}
