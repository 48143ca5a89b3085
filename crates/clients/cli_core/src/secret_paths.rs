//! Accepts both `shop DB` and `shop/DB`. A command line is spelt the other way only if it does not parse as it is, so no
//! valid one changes its meaning.

use std::ffi::OsString;

use clap::CommandFactory;
use types::{ConsumerKind, SecretName};

use crate::Cli;

/// Returns the arguments with the secret that follows the command in its other form.
pub(crate) fn respell_secret(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let words: Vec<&str> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
    let (replaced, replacement) = (1..words.len()).find_map(|at| match words[at..] {
        ["get", path, ..] => Some((at + 1..at + 2, split_path(path)?)),
        [group @ ("secret" | "rollout" | "rotator"), verb, store, name, ..] => {
            Some((at + 2..at + 4, vec![join_path(group, verb, store, name)?]))
        }
        _ => None,
    })?;

    let mut respelt = arguments.to_vec();
    respelt.splice(replaced, replacement.into_iter().map(OsString::from));
    Some(respelt)
}

/// `worker/shop` is a consumer without a variable, and not the variable `shop` of an app.
fn split_path(path: &str) -> Option<Vec<String>> {
    let (app, variable) = path.rsplit_once('/')?;
    let is_kind = ConsumerKind::all().any(|kind| kind.name() == app);
    if is_kind || path.starts_with('-') { None } else { Some(vec![app.to_owned(), variable.to_owned()]) }
}

fn join_path(group: &str, verb: &str, store: &str, name: &str) -> Option<String> {
    let grammar = Cli::command();
    let first = grammar.find_subcommand(group)?.find_subcommand(verb)?.get_positionals().next()?;
    let takes_path = first.get_value_names()?.first()? == "STORE/NAME";
    let is_name = |word: &str| !word.starts_with('-') && SecretName::new(word).is_ok();

    // In `secret set API_KEY hunter2`, the second word is a value, which must not become a name.
    let may_be_value = matches!(verb, "create" | "set")
        && (store.contains(char::is_uppercase)
            || name.contains(char::is_lowercase)
            || !name.starts_with(char::is_uppercase));
    (takes_path && is_name(store) && is_name(name) && !may_be_value).then(|| format!("{store}/{name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<String> {
        let arguments: Vec<_> = line.split(' ').map(OsString::from).collect();
        Cli::parse_from_arguments(&arguments).ok().map(|cli| format!("{:?}", cli.command))
    }

    #[test]
    fn both_forms_name_the_same_secret() {
        for (other, usual) in [
            ("get shop/DB --raw", "get shop DB --raw"),
            ("-q get container/shop/DB", "-q get container/shop DB"),
            ("secret show shop api-key", "secret show shop/api-key"),
            ("secret set shop DB --wait", "secret set shop/DB --wait"),
            ("secret rollback shop DB v1", "secret rollback shop/DB 1"),
            ("rollout show shop DB", "rollout show shop/DB"),
        ] {
            assert_eq!(
                parse(&format!("cinnabar {other}")),
                Some(parse(&format!("cinnabar {usual}")).unwrap()),
                "{other}"
            );
        }
    }

    #[test]
    fn ambiguous_forms_are_rejected() {
        for line in ["get worker/shop", "secret set API_KEY AKIA1", "secret create shop hunter2", "secret list shop DB"]
        {
            assert_eq!(parse(&format!("cinnabar {line}")), None, "{line}");
        }
    }
}
