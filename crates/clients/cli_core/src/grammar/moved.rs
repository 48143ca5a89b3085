//! The names that commands had in version 0.2. They are hidden, but scripts and service units rely on them.

use clap::Subcommand;

use super::{
    AccountCommand, BenchCommand, BindArgs, BindingsArgs, Command, ConfigCommand, ConsumerCommand, ControlArgs,
    GatewayArgs, GetArgs, KeeperCommand, LookupArgs, QuotaCommand, ServerArgs, ServerCommand, SnapshotCommand,
    UnbindArgs,
};

#[derive(Debug, Subcommand)]
pub enum MovedCommand {
    /// The same as `consumer bind`
    #[command(hide = true)]
    Bind(BindArgs),
    /// The same as `consumer unbind`
    #[command(hide = true)]
    Unbind(UnbindArgs),
    /// Its `list` is the same as `consumer bindings`
    #[command(subcommand, hide = true)]
    Binding(BindingCommand),
    /// The same as `account quota`
    #[command(subcommand, hide = true)]
    Quota(QuotaCommand),
    /// The same as `get --watch`
    #[command(hide = true)]
    Watch(LookupArgs),
    /// The same as `backup`
    #[command(subcommand, hide = true)]
    Snapshot(SnapshotCommand),
    /// The same as `server control`
    #[command(hide = true)]
    Control(ControlArgs),
    /// The same as `server edge`
    #[command(hide = true)]
    Edge(ServerArgs),
    /// Its `run` is the same as `server gateway`
    #[command(subcommand, hide = true)]
    Gateway(GatewayCommand),
    /// The same as `server config`
    #[command(subcommand, hide = true)]
    Config(ConfigCommand),
    /// The same as `server keeper`
    #[command(subcommand, hide = true)]
    Keeper(KeeperCommand),
    /// The same as `server bench`
    #[command(subcommand, hide = true)]
    Bench(BenchCommand),
}

#[derive(Debug, Subcommand)]
pub enum BindingCommand {
    /// List bindings
    List(BindingsArgs),
}

#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Run the gateway
    Run(GatewayArgs),
}

impl MovedCommand {
    pub(crate) fn into_current(self) -> Command {
        match self {
            Self::Bind(arguments) => Command::Consumer(ConsumerCommand::Bind(arguments)),
            Self::Unbind(arguments) => Command::Consumer(ConsumerCommand::Unbind(arguments)),
            Self::Binding(BindingCommand::List(arguments)) => Command::Consumer(ConsumerCommand::Bindings(arguments)),
            Self::Quota(command) => Command::Account(AccountCommand::Quota(command)),
            Self::Watch(lookup) => Command::Get(GetArgs { lookup, watch: true }),
            Self::Snapshot(command) => Command::Snapshot(command),
            Self::Control(arguments) => Command::Server(ServerCommand::Control(arguments)),
            Self::Edge(arguments) => Command::Server(ServerCommand::Edge(arguments)),
            Self::Gateway(GatewayCommand::Run(arguments)) => Command::Server(ServerCommand::Gateway(arguments)),
            Self::Config(command) => Command::Server(ServerCommand::Config(command)),
            Self::Keeper(command) => Command::Server(ServerCommand::Keeper(command)),
            Self::Bench(command) => Command::Server(ServerCommand::Bench(command)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use crate::Cli;

    fn parse(name: &str, rest: &str) -> String {
        let arguments = Vec::from_iter(format!("cinnabar -a acme {name} {rest}").split(' ').map(OsString::from));
        format!("{:?}", Cli::parse_from_arguments(&arguments).unwrap())
    }

    #[test]
    fn old_name_runs_the_same_command_as_the_new_one() {
        for (old, new, rest) in [
            ("bind", "consumer bind", "shop --store shared --wait"),
            ("unbind", "consumer unbind", "shop KEY"),
            ("binding list", "consumer bindings", "shop"),
            ("quota", "account quota", "set --secrets 5"),
            ("watch", "get --watch", "shop KEY --raw"),
            ("snapshot", "backup", "save a.cbsnap"),
            ("control", "server control", "--config a.toml"),
            ("edge", "server edge", "--config a.toml"),
            ("gateway run", "server gateway", "--config a.toml"),
            ("config", "server config", "check a.toml --role edge"),
            ("keeper", "server keeper", "test --config a.toml"),
            ("bench", "server bench", "lookup"),
        ] {
            assert_eq!(parse(old, rest), parse(new, rest));
        }
    }
}
