//! The commands that users see: in groups in `cinnabar --help`, and in shell completion.

use std::fmt::Write;

use clap::{Command, CommandFactory};

use crate::Cli;

/// Every visible command belongs to one of these groups. clap itself can group only options.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["init", "join", "app", "dev"]),
    ("Manage secrets", &["secret", "store", "consumer", "rollout", "proposal", "rotator", "notify"]),
    ("Use secrets", &["exec", "render", "get", "worker"]),
    ("Control access", &["apply", "access", "environment", "role", "token", "issuer", "account", "audit"]),
    ("Operate the cluster", &["status", "doctor", "backup", "node", "cluster", "key", "server"]),
    ("Set up this CLI", &["context", "login", "logout", "whoami", "dashboard", "completion", "help"]),
];

pub fn generate_completion(shell: clap_complete::Shell) -> Vec<u8> {
    let mut script = Vec::new();
    let mut grammar = copy_visible(&Cli::command()).version(env!("CARGO_PKG_VERSION"));
    clap_complete::generate(shell, &mut grammar, "cinnabar", &mut script);

    // clap's script for bash takes any word for a command, even the context in `-c dev`.
    let match_word = r#"case "${cmd},${i}" in"#;
    let skip_value = "case ${before-} in -c | --context | -a | --account) before=; continue ;; esac; local before=$i";
    String::from_utf8_lossy(&script)
        .replacen(match_word, &format!("{skip_value}\n        {match_word}"), 1)
        .into_bytes()
}

/// Copies a grammar without its hidden commands. clap would complete them, and cannot remove one.
fn copy_visible(command: &Command) -> Command {
    // clap takes only static names. The process exits right afterwards.
    let name: &'static str = command.get_name().to_owned().leak();
    Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(copy_visible))
}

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
            let _ = writeln!(groups, "  \u{1b}[1m{name:<11}\u{1b}[0m  {about}");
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
    use clap_complete::Shell;

    use super::*;

    #[test]
    fn completion_offers_no_hidden_command() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = String::from_utf8(generate_completion(shell)).unwrap();
            assert!(script.contains("backup") && script.contains("ca-fingerprint"), "{shell}");
            assert!(!script.contains("secrets-store") && !script.contains("reject-clients"), "{shell}");
        }
    }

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
