//! Decides which commands take `--propose`.
//!
//! A proposal holds one change. A command that makes several would stop after the first, and a command that works on
//! this machine would take effect at once. So a command must be listed here.

use clap::{ArgMatches, Error, error::ErrorKind};

const SINGLE_CHANGES: [(&str, &[&str]); 17] = [
    ("account quota", &["set"]),
    ("app", &["create", "rename", "rollback", "promote", "allow", "deny", "delete"]),
    ("backup", &["recover"]),
    ("consumer", &["delete", "bind", "unbind"]),
    ("consumer grant", &["create"]),
    ("consumer token", &["create", "roll"]),
    ("environment", &["set", "protect", "delete"]),
    ("issuer", &["create", "edit"]),
    ("issuer rule", &["create"]),
    ("node token", &["create"]),
    ("role", &["grant"]),
    ("rollout", &["promote", "retry", "exempt", "default"]),
    ("rotator", &["enable", "disable"]),
    ("secret", &["create", "set", "edit", "copy", "rollback", "delete", "undelete", "destroy", "import"]),
    ("store", &["edit", "move", "delete", "undelete"]),
    ("token", &["create", "roll"]),
    ("worker", &["deploy", "delete"]),
];

pub(crate) fn check_can_propose(mut matches: &ArgMatches) -> Result<(), Error> {
    if !matches.contains_id("propose") {
        return Ok(());
    }

    let mut words = Vec::new();
    while let Some((word, inner)) = matches.subcommand() {
        words.push(word);
        matches = inner;
    }
    let verb = words.pop().unwrap_or_default();
    let noun = words.join(" ");

    let problem = if !SINGLE_CHANGES.iter().any(|(known, verbs)| *known == noun && verbs.contains(&verb)) {
        format!("`{}` cannot be proposed, so nothing was done\n", format!("{noun} {verb}").trim_start())
    } else if matches!(matches.try_get_one("wait"), Ok(Some(true))) {
        "a proposal changes nothing yet: leave out --wait, and give it to `cinnabar proposal approve`\n".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::raw(ErrorKind::ArgumentConflict, problem))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    fn parse(line: &str) -> Result<Option<String>, String> {
        let arguments = Vec::from_iter(["cinnabar"].into_iter().chain(line.split(' ')).map(Into::into));
        Cli::parse_from_arguments(&arguments).map(|cli| cli.global.propose).map_err(|error| error.to_string())
    }

    #[test]
    fn only_a_single_change_can_be_proposed() {
        assert_eq!(parse("secret set --propose shop/DB"), Ok(Some(String::new())));
        assert_eq!(parse("--propose=urgent app rollback shop"), Ok(Some("urgent".to_owned())));
        for line in ["apply -f access.toml --propose", "--propose exec shop -- true", "rollout abort shop/DB --propose"]
        {
            assert!(parse(line).unwrap_err().contains("cannot be proposed"), "{line}");
        }
        assert!(parse("secret set shop/DB --propose --wait").unwrap_err().contains("leave out --wait"));
    }

    #[test]
    fn listed_commands_exist() {
        let grammar = Cli::command();
        for (noun, verbs) in SINGLE_CHANGES {
            for verb in verbs {
                let mut words = noun.split(' ').chain([*verb]);
                assert!(
                    words.try_fold(&grammar, |parent, word| parent.find_subcommand(word)).is_some(),
                    "{noun} {verb}"
                );
            }
        }
    }
}
