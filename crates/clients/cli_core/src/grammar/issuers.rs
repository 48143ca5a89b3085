//! The grammar of `login` and `issuer`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use display::issuers::{PRESETS, read_claim};
use wire::v1;

use crate::option_values::parse_lifetime;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Read the token from stdin without a hidden prompt, even in a terminal
    #[arg(long, conflicts_with = "oidc")]
    pub token_stdin: bool,
    /// Sign in through an OIDC issuer to get a short-lived token. Users sign in with a browser (SSO); GitHub and GitLab
    /// jobs use their workload identity
    #[arg(long)]
    pub oidc: bool,
    /// Read the OIDC ID token (JWT) from this file; `-` is stdin
    #[arg(long, value_name = "FILE", requires = "oidc", conflicts_with_all = ["issuer", "port"])]
    pub id_token_file: Option<PathBuf>,
    /// The issuer to sign in with, if the cluster has several SSO issuers
    #[arg(long, value_name = "NAME", requires = "oidc")]
    pub issuer: Option<String>,
    /// Use only this rule if several match
    #[arg(long, value_name = "NAME", requires = "oidc")]
    pub rule: Option<String>,
    /// Listen for the browser's callback on this port of 127.0.0.1. Defaults to that of the issuer's redirect URI, or
    /// any free port
    #[arg(long, value_name = "PORT", requires = "oidc")]
    pub port: Option<u16>,
    /// Do not open a browser, and read the address to which it is redirected from stdin, for example over SSH
    #[arg(long, requires = "oidc", conflicts_with = "id_token_file")]
    pub no_browser: bool,
    /// Replace a lasting Super Administrator token with a lesser or shorter-lived one, without asking
    #[arg(long, conflicts_with = "oidc")]
    pub yes: bool,
}

#[derive(Debug, Subcommand)]
pub enum IssuerCommand {
    /// Add a trusted OIDC issuer. Its tokens grant no access until a rule matches them
    Create(IssuerCreate),
    /// Change an issuer's URL, client secret or options. Its rules stay
    Edit {
        /// The name of the issuer
        name: String,
        /// Replace the issuer URL (the `iss` claim). Repeat it to accept several; keys are fetched from the first
        #[arg(long = "url", value_name = "URL")]
        urls: Vec<String>,
        #[command(flatten)]
        options: IssuerOptions,
        /// Remove the client secret
        #[arg(long, conflicts_with = "client_secret_file")]
        no_client_secret: bool,
    },
    /// Show an issuer's settings
    Show {
        /// The name of the issuer
        name: String,
    },
    /// List the issuers
    List,
    /// Delete an issuer and its rules. Their logins are revoked; edges that they admitted stay in the cluster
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
    /// Manage rules, which map token claims to a member, a consumer or edge admission
    #[command(subcommand)]
    Rule(RuleCommand),
    /// Show the required token audience for each purpose, and the pin for new edges
    Audiences,
    /// Test a JWT against the rules, and show the mismatched claim for each rule that fails.
    ///
    /// This grants no access and does not consume the token. Exits with 4 unless the token is valid and a rule matches.
    Test {
        /// Read the JWT from this file; `-` is stdin. Defaults to a pipe or a hidden prompt
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct IssuerCreate {
    /// The name of the issuer. Using a preset's name selects that preset
    pub name: String,
    /// The issuer URL (the `iss` claim). The github and gitlab presets have a default
    #[arg(long, value_name = "URL")]
    pub url: Option<String>,
    /// The type of issuer, which determines the claims that its rules must check
    #[arg(long, value_parser = PRESETS)]
    pub preset: Option<String>,
    /// Read the public keys from this JSON Web Key Set (JWKS); `-` is stdin. By default control nodes fetch and refresh
    /// them
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Verify the issuer's server with the CA certificates in this file instead of the system's
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    pub ca: Option<PathBuf>,
    /// Enable SSO for users, with this client id from the identity provider
    #[arg(long, value_name = "ID", conflicts_with = "keys")]
    pub client_id: Option<String>,
    /// Request this scope in addition to `openid`, such as groups. May be repeated
    #[arg(long = "scope", value_name = "SCOPE", value_delimiter = ',', requires = "client_id")]
    pub scopes: Vec<String>,
    #[command(flatten)]
    pub options: IssuerOptions,
    /// If the issuer exists, replace its keys and settings, and keep its rules and the options of `issuer edit`
    #[arg(long)]
    pub replace: bool,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Subcommand)]
pub enum RuleCommand {
    /// Create a rule. A token must match all of the rule's claims, which must include an id, a subject or a group
    Create(RuleCreate),
    /// List the rules
    List {
        /// Show only this issuer's rules
        issuer: Option<String>,
    },
    /// Delete a rule. Its logins are revoked; edges that it admitted stay in the cluster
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
    /// Require a claim to equal this value, or to contain it if the claim is a list. A name that starts with `/` is a
    /// JSON pointer. A value that ends in `*` is a prefix. May be repeated
    #[arg(long = "claim", value_name = "NAME=VALUE", value_parser = read_claim)]
    pub claims: Vec<v1::Claim>,
    /// Require this Kubernetes service account
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub service_account: Option<String>,
    /// Let matching tokens sign in with this member's roles. Refers to a cluster member, or to an account member with
    /// `-a`
    #[arg(long, value_name = "MEMBER")]
    pub member: Option<String>,
    /// Let matching tokens read secrets from edges as this consumer
    #[arg(long, value_name = "KIND/NAME")]
    pub consumer: Option<String>,
    /// Let matching pod tokens admit an edge, named after the pod's machine
    #[arg(long)]
    pub edge: bool,
    /// Admit the edges to this environment, given as NAME or ACCOUNT/NAME. Repeat the option or use commas
    #[arg(long = "environment", value_name = "NAME", value_delimiter = ',', conflicts_with_all = ["member", "consumer"])]
    pub environments: Vec<String>,
    /// Assign admitted edges to this key domain instead of `global`. May be repeated
    #[arg(long = "domain", value_name = "DOMAIN", value_delimiter = ',', conflicts_with_all = ["member", "consumer"])]
    pub domains: Vec<String>,
    /// The lifetime of a login, up to 24h. Defaults to 15m, or 8h for SSO users
    #[arg(long, value_name = "D", value_parser = parse_lifetime, conflicts_with_all = ["consumer", "edge"])]
    pub expires_in: Option<Duration>,
    /// The maximum number of active logins. Defaults to 1000
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..),
        conflicts_with_all = ["consumer", "edge"]
    )]
    pub logins_max: Option<u32>,
    /// The maximum number of new logins per minute. Defaults to 120
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..),
        conflicts_with_all = ["consumer", "edge"]
    )]
    pub logins_per_minute: Option<u32>,
    /// Wait until the change is live at every edge
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct IssuerOptions {
    /// Read the SSO client secret from this file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub client_secret_file: Option<PathBuf>,
    /// The CLI's redirect URI as registered with the provider, such as http://localhost:8250/callback. An empty string
    /// removes it
    #[arg(long, value_name = "URL")]
    pub redirect_uri: Option<String>,
    /// Give a person the roles of all matching rules, or of the first by name. New issuers use all
    #[arg(long = "match", value_name = "RULES", value_parser = ["all", "first"])]
    pub matching: Option<String>,
    /// Read claims that the ID token lacks from the provider's userinfo endpoint. On for new issuers
    #[arg(long, value_parser = ["on", "off"])]
    pub userinfo: Option<String>,
    /// Require one of these claims in new rules, instead of a subject or group. Callers must not be able to choose
    /// their values. May be repeated; an empty string restores the default
    #[arg(long = "identifying-claim", value_name = "CLAIM")]
    pub identifying_claims: Vec<String>,
}
