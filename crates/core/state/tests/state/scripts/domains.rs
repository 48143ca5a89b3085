//! Commands about key domains. `in=DOMAIN` makes any other command use that domain instead of `global`.

use state::{AccountEdit, BindingSource, CommandBody, NewDek, NewEpoch, SealedInput};
use types::{AccountId, KekEpoch, KeyDomain};

use super::{Failure, Script, arguments::Args};
use crate::fixture::envelope;

/// Parses `create-domain NAME NODE...`, `default-domain ACCOUNT DOMAIN` and `move-store ACCOUNT STORE DOMAIN`.
pub(super) fn parse_body(name: &str, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
    Ok(match name {
        "create-domain" => {
            let domain = args.parse()?;
            let envelopes =
                args.rest().iter().map(|node| Ok(envelope(node.parse()?))).collect::<Result<_, Failure>>()?;
            CommandBody::CreateDomain {
                epoch: NewEpoch { domain, epoch: KekEpoch::new(1), commitment: [1; 32], envelopes },
            }
        }
        "default-domain" => CommandBody::ChangeAccount {
            account: args.account()?,
            edits: vec![AccountEdit::DefaultDomain(args.parse()?)],
        },
        _ => {
            let (account, store) = args.account_and_store()?;
            CommandBody::MoveStore { account, store, domain: args.parse()? }
        }
    })
}

impl Script {
    /// Rewrites `body` to use the domain in `names`. Join tokens, revocations and data keys take a comma-separated
    /// list.
    pub(super) fn put_into_domain(&self, mut body: CommandBody, names: &str) -> Result<CommandBody, Failure> {
        let domains = names.split(',').map(str::parse).collect::<Result<Vec<KeyDomain>, _>>()?;
        let domain = domains[0].clone();

        match &mut body {
            CommandBody::CreateStore { account, store, name } => {
                return Ok(CommandBody::CreateStoreInDomain {
                    options: Default::default(),
                    account: *account,
                    store: *store,
                    name: name.clone(),
                    domain,
                });
            }
            CommandBody::CreateJoinToken { token, hash } => {
                let domains = domains.into_iter().collect();
                return Ok(CommandBody::CreateJoinTokenForDomains { token: token.clone(), hash: *hash, domains });
            }
            CommandBody::EnrolNode(enrol) => {
                for envelope in &mut enrol.envelopes {
                    envelope.domain = domain.clone();
                }
            }
            CommandBody::KekEpoch { domain: named, .. } => *named = domain,
            CommandBody::RevokeNode { epochs, .. } => {
                *epochs = domains.into_iter().map(|domain| NewEpoch { domain, ..epochs[0].clone() }).collect();
            }
            CommandBody::MintDek { account, dek, .. } => self.wrap_in(*account, dek, &domains)?,
            CommandBody::SetValue { account, value, .. } => self.seal_in(*account, value, &domain)?,
            CommandBody::CreateSecrets { account, items, .. } => {
                for item in items {
                    self.seal_in(*account, &mut item.value, &domain)?;
                }
            }
            CommandBody::ChangeWorker { account, upload, .. } => {
                for binding in &mut upload.bindings {
                    if let BindingSource::Value { value, .. } = &mut binding.source {
                        self.seal_in(*account, value, &domain)?;
                    }
                }
            }
            _ => return Err("this command names no domain".into()),
        }
        Ok(body)
    }

    fn wrap_in(&self, account: AccountId, dek: &mut NewDek, domains: &[KeyDomain]) -> Result<(), Failure> {
        dek.replaces = self.fixture.state.current_deks(account, &domains[0])?.current;
        dek.wraps = domains
            .iter()
            .map(|domain| state::record::WrappedDek { domain: domain.clone(), ..dek.wraps[0].clone() })
            .collect();
        Ok(())
    }

    /// Makes `value` use the domain's current data key. If the domain has none yet, the value keeps the data key of
    /// `global`.
    fn seal_in(&self, account: AccountId, value: &mut SealedInput, domain: &KeyDomain) -> Result<(), Failure> {
        value.dek = self.fixture.state.current_deks(account, domain)?.current.unwrap_or(value.dek);
        value.domain = domain.clone();
        Ok(())
    }
}
