//! Shows the commands of `cinnabar --help` in groups. clap itself can group only options.

use std::fmt::Write;

use clap::Command;

/// Every command belongs to one of these groups.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["init", "join", "app", "dev"]),
    (
        "Manage secrets",
        &["secret", "rollout", "rotator", "store", "bind", "unbind", "binding", "consumer", "secrets-store"],
    ),
    ("Use secrets", &["exec", "render", "get", "watch", "worker", "gateway"]),
    (
        "Authentication and access control",
        &[
            "context",
            "login",
            "logout",
            "whoami",
            "dashboard",
            "account",
            "quota",
            "role",
            "token",
            "issuer",
            "access",
            "apply",
            "audit",
        ],
    ),
    ("Cluster operations", &["doctor", "status", "fleet", "cluster", "node", "key", "snapshot"]),
    ("Servers and local tools", &["control", "edge", "config", "keeper", "bench", "completion", "help"]),
];

/// Gives the command a help text that shows its subcommands in groups.
pub(crate) fn group_commands(command: Command) -> Command {
    // Build a copy first, because clap adds the `help` subcommand only during the build.
    let mut built = command.clone();
    built.build();

    let mut groups = String::new();
    for (heading, names) in GROUPS {
        // clap removes these colours when the output is not a terminal.
        let _ = writeln!(groups, "\u{1b}[1m\u{1b}[4m{heading}:\u{1b}[0m");
        for name in names {
            let about =
                built.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(groups, "  \u{1b}[1m{name:<13}\u{1b}[0m  {about}");
        }
        groups.push('\n');
    }

    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}\u{1b}[1m\u{1b}[4mGlobal \
         options:\u{1b}[0m\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn help_shows_each_command_once_and_fits_the_terminal() {
        let mut command = group_commands(Cli::command());
        let help = command.render_help().to_string();

        for name in command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(|sub| sub.get_name().to_owned()) {
            let lines = help
                .lines()
                .filter(|line| line.strip_prefix("  ").is_some_and(|rest| rest.starts_with(&format!("{name}  "))))
                .count();
            assert_eq!(lines, 1, "{name}:\n{help}");
        }

        let groups = help.lines().take_while(|line| !line.starts_with("Global options:"));
        let long: Vec<_> = groups.filter(|line| line.chars().count() > 100).collect();
        assert!(long.is_empty(), "{long:?}");
        assert!(help.contains("--context") && help.contains("Exit codes"), "{help}");
    }
}
