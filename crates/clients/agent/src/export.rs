//! Runs `app export`, which prints the variables that `exec` would pass, as a file that `app create --from` accepts.

use std::collections::BTreeMap;

use cli_core::{AppExport, Failure, FileForm, Session};
use import_file::ExportMark;
use wire::ReaderKind;
use zeroize::Zeroizing;

use crate::{
    edge_reader::EdgeReader,
    variables::{self, Variable, VariableChoice},
};

struct Exported {
    variable: Variable,
    value: Zeroizing<String>,
    tag: u64,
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
        exported.push(Exported { variable, value: Zeroizing::new(text), tag: found.tag });
    }

    for reason in &skipped {
        session.out.warn(reason);
    }
    let form = arguments.form.unwrap_or(if session.out.is_json() { FileForm::Json } else { FileForm::Env });
    if form == FileForm::Json {
        let values = exported.iter().map(|entry| (entry.variable.name.as_str(), entry.value.as_str()));
        return session.out.json(&BTreeMap::from_iter(values));
    }

    let mut text = format_lines(form, &exported)?;

    // People pass Docker's form to `xargs`, which knows no comments.
    if form != FileForm::Docker
        && let Some(app) = listed.app.filter(|app| !app.store_id.is_empty() && !exported.is_empty())
    {
        let tags = exported.iter().map(|entry| (entry.variable.name.clone(), entry.tag));
        text.push_str(&ExportMark::new(&app.store_id, tags).to_string());
    }
    session.out.value(text.as_bytes(), false)
}

/// In a `.env` file, each variable has its source in a comment. Other lines have no comments.
fn format_lines(form: FileForm, exported: &[Exported]) -> Result<Zeroizing<String>, Failure> {
    let mut text = Zeroizing::new(String::new());
    for Exported { variable, value, .. } in exported {
        let line = import_file::format_line(form.into(), &variable.name, value).ok_or_else(|| {
            let [file, other_forms] = match form {
                FileForm::Docker => ["Docker's env file", "--as json"],
                FileForm::Export => ["a shell's file", "--as json"],
                FileForm::Env | FileForm::Json => ["a .env file", "--as export or --as json"],
            };
            Failure::usage(format!(
                "{} cannot be written unambiguously in {file}, so nothing was exported: use {other_forms}, or export \
                 the others with --only",
                variable.name
            ))
        })?;

        text.push_str(&line);
        if form == FileForm::Env {
            text.extend([" # ", &variable.path()]);
        }
        text.push('\n');
    }
    Ok(text)
}
