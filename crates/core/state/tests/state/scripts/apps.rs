//! Commands and queries about apps.

use std::fmt::Write as _;

use state::{AppEdit, BoundSecret, CommandBody, NewApp};
use types::variables::Source;

use super::{Failure, Script, arguments::Args};
use crate::fixture::{dek, new_secret, sealed, store};

impl Script {
    /// Parses `create-app ACCOUNT CONSUMER SECRET... [id=] [reuse=yes] EDITS`, `change-app ACCOUNT CONSUMER EDITS`,
    /// `delete-app` and `undelete-app`. The edits are `project=`, `environment=`, `allow=` and `deny=`.
    pub(super) fn parse_app_command(&mut self, name: &str, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let consumer = args.consumer()?;
        Ok(match name {
            "create-app" => {
                let store = store(&args.key("id").unwrap_or_else(|| consumer.name.to_string()));
                let reuse = args.flag("reuse");
                let edits = parse_edits(args)?;

                let key = self.fixture.current_dek(consumer.account).unwrap_or(dek("none"));
                let mut make_secret = |name: &str| new_secret(name, "workers", sealed(self.fixture.value_id(), key, 8));
                let secrets = args.rest().iter().map(|name| make_secret(name)).collect();
                CommandBody::CreateApp(Box::new(NewApp { consumer, store, reuse, edits, secrets, new_dek: None }))
            }
            "change-app" => CommandBody::ChangeApp { consumer, edits: parse_edits(args)? },
            "delete-app" => CommandBody::DeleteApp { consumer },
            _ => CommandBody::UndeleteApp { consumer },
        })
    }

    /// Shows whether a consumer is an app, and its variables.
    pub(super) fn show_variables(&self, args: &mut Args<'_>) -> Result<String, Failure> {
        let state = &self.fixture.state;
        let consumer = args.consumer()?;
        let mut text = match state.app(&consumer)? {
            Some(app) => format!("app project={:?} strict={} allowed={:?}\n", app.project, app.is_strict, app.allowed),
            None => "no app\n".to_owned(),
        };

        let describe = |source: &Source<BoundSecret>| {
            format!("{}/{} ({:?})", source.secret.record.store, source.secret.record.name, source.origin)
        };
        for variable in state.variables(&consumer)? {
            let sources = Vec::from_iter(variable.contenders().map(describe)).join(", ");
            write!(text, "  {} {:?}: {sources}", variable.name, variable.status)?;
            for hidden in &variable.hidden {
                write!(text, ", hides {}", describe(hidden))?;
            }
            writeln!(text)?;
        }
        Ok(text)
    }
}

fn parse_edits(args: &mut Args<'_>) -> Result<Vec<AppEdit>, Failure> {
    let mut edits = Vec::new();
    if let Some(project) = args.key("project") {
        edits.push(AppEdit::SetProject(Some(project.parse()?)));
    }
    if let Some(environment) = args.key("environment") {
        edits.push(AppEdit::SetEnvironment(Some(environment.parse()?)));
    }
    edits.extend(args.key("allow").map(AppEdit::Allow));
    edits.extend(args.key("deny").map(AppEdit::Deny));
    Ok(edits)
}
