//! The grammar of `login` and `issuer`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use display::issuers::{PRESETS, read_claim};
use wire::v1;

use crate::arguments::parse_duration;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Read the token from stdin even if that is a terminal. Otherwise a terminal shows a hidden prompt
    #[arg(long, conflicts_with = "oidc")]
    pub token_stdin: bool,
    /// Prove who you are through an issuer, and get a short-lived token. A job of GitHub or GitLab uses its own identity, and a person
    /// signs in with a browser
    #[arg(long)]
    pub oidc: bool,
    /// Read the signed identity from this file; `-` is stdin
    #[arg(long, value_name = "FILE", requires = "oidc", conflicts_with_all = ["issuer", "port"])]
    pub id_token_file: Option<PathBuf>,
    /// Sign in at this issuer, if the cluster has several for people
    #[arg(long, value_name = "NAME", requires = "oidc")]
    pub issuer: Option<String>,
    /// Use this rule, if several match. By default the first one by name counts
    #[arg(long, value_name = "NAME", requires = "oidc")]
    pub rule: Option<String>,
    /// Wait for the browser at this port of 127.0.0.1, and not at any free one
    #[arg(long, value_name = "PORT", requires = "oidc")]
    pub port: Option<u16>,
}

#[derive(Debug, Subcommand)]
pub enum IssuerCommand {
    /// Trust the signatures of an issuer. Its tokens get nothing until a rule matches them
    Create(IssuerCreate),
    /// List the issuers
    List,
    /// Delete an issuer with its rules. Their logins end, and edges that they admitted stay
    Delete {
        /// The name of the issuer
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
    /// Say which tokens get a member, a consumer or an edge's admission
    #[command(subcommand)]
    Rule(RuleCommand),
    /// Show the audience that a token needs for each purpose, and the pin for new edges
    Audiences,
    /// Say which rules a token matches, and which claim differs for the others.
    ///
    /// The token gets nothing, and is not used up. The command exits with 4 unless the token is valid and a rule matches.
    Test {
        /// The file with the token; `-` is stdin. By default it comes from a pipe or a hidden prompt
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct IssuerCreate {
    /// The name of the issuer. If it is that of a preset, this preset applies
    pub name: String,
    /// The claim `iss` of its tokens. The presets github and gitlab have a default
    #[arg(long, value_name = "URL")]
    pub url: Option<String>,
    /// The kind of issuer, which decides the claims that a rule needs
    #[arg(long, value_parser = PRESETS)]
    pub preset: Option<String>,
    /// Take its public keys from this JSON Web Key Set; `-` is stdin. By default control nodes fetch them, and follow their changes
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Trust the certificate authorities in this file for its server, instead of those of the system
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    pub ca: Option<PathBuf>,
    /// Let people sign in, as this public client of the provider
    #[arg(long, value_name = "ID", conflicts_with = "keys")]
    pub client_id: Option<String>,
    /// Ask for this scope beside `openid`, such as groups. May be repeated
    #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',', requires = "client_id")]
    pub scopes: Vec<String>,
    /// If the issuer exists, replace its keys and settings, and keep its rules
    #[arg(long)]
    pub replace: bool,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Subcommand)]
pub enum RuleCommand {
    /// Create a rule. A token must have all of its claims, and one of them must be an id, a subject or a group
    Create(RuleCreate),
    /// List the rules
    List {
        /// Show only the rules of this issuer
        issuer: Option<String>,
    },
    /// Delete a rule. Its logins end, and edges that it admitted stay
    Delete {
        /// The rule, such as github/deploy
        #[arg(value_name = "ISSUER/NAME")]
        rule: String,
        /// Wait until the change is live at every edge
        #[arg(long)]
        wait: bool,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("result").required(true).args(["member", "consumer", "edge"])))]
pub struct RuleCreate {
    /// The issuer, and a name for the rule, such as github/deploy
    #[arg(value_name = "ISSUER/NAME")]
    pub rule: String,
    /// Require this exact value. A name that begins with `/` is a JSON pointer. If the token has a list, it must contain the value. May be
    /// repeated
    #[arg(long = "claim", value_name = "NAME=VALUE", value_parser = read_claim)]
    pub claims: Vec<v1::Claim>,
    /// Require this service account of Kubernetes
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub service_account: Option<String>,
    /// Let the token log in with the roles of this member. It belongs to the cluster, or with `-a` to an account
    #[arg(long, value_name = "MEMBER")]
    pub member: Option<String>,
    /// Let the token read at edges as this consumer
    #[arg(long, value_name = "KIND/NAME")]
    pub consumer: Option<String>,
    /// Let the token of a pod admit an edge, under the name of the pod's machine
    #[arg(long)]
    pub edge: bool,
    /// Give such an edge the keys of this key domain instead of `global`. May be repeated
    #[arg(long = "domain", value_name = "DOMAIN", value_delimiter = ',', conflicts_with_all = ["member", "consumer"])]
    pub domains: Vec<String>,
    /// Let a login last this long, up to 24h. The default is 15m, or 8h for people
    #[arg(long, value_name = "D", value_parser = parse_duration, conflicts_with_all = ["consumer", "edge"])]
    pub expires_in: Option<Duration>,
    /// Allow this many valid logins at a time. The default is 1000
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with_all = ["consumer", "edge"])]
    pub logins_max: Option<u32>,
    /// Allow this many new logins in a minute. The default is 120
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with_all = ["consumer", "edge"])]
    pub logins_per_minute: Option<u32>,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}
