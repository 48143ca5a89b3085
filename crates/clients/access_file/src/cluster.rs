//! Reads an account's access from the cluster, with the ordinary list calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use cli_core::{Failure, fetch_all_pages};
use client::Client;
use futures::{StreamExt, TryStreamExt, stream};
use types::{BindingName, EnvironmentName, Scope, StoreName};
use wire::{
    ErrorKind,
    v1::{self, file_object::Object},
};

use crate::{
    model::{Access, App, Consumer, Gives, Login, Member, Place, Placed, Rule, Store},
    names::{ConsumerId, MemberId, ObjectId, Patterns, RuleId, Target},
};

/// Read grants are listed for one consumer at a time.
const CONCURRENT_CALLS: usize = 32;

/// How much of the members and rules the caller may list. Anything else is left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sight {
    NoMembers,
    AccountMembers,
    Everything,
}

impl Sight {
    pub(crate) fn includes(self, member: &MemberId) -> bool {
        self >= if member.in_cluster { Self::Everything } else { Self::AccountMembers }
    }

    /// Says what the caller cannot see, and which role would show it.
    pub(crate) const fn describe_limit(self) -> Option<&'static str> {
        match self {
            Self::NoMembers => Some("members, roles and rules, which need the role reviewer"),
            Self::AccountMembers => {
                Some("rules and the cluster's members, which need the role reviewer for the cluster")
            }
            Self::Everything => None,
        }
    }
}

/// Where a member of the cluster has roles and read grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    Nowhere,
    OnlyHere,
    OnlyElsewhere,
    HereAndElsewhere,
}

/// A role on one store that a token has by itself, not through a member.
pub(crate) struct TokenRole {
    pub(crate) token: String,
    pub(crate) role: String,
    pub(crate) store: StoreName,
    pub(crate) expires_ms: Option<u64>,
}

pub(crate) struct Cluster {
    pub(crate) account: v1::Account,
    pub(crate) sight: Sight,
    /// Has read grants only for the consumers that the patterns own.
    pub(crate) access: Access,
    /// Leaves out labels.
    pub(crate) environments: BTreeSet<EnvironmentName>,
    pub(crate) store_ids: BTreeMap<StoreName, String>,
    pub(crate) token_roles: Vec<TokenRole>,
    /// When each temporary read grant expires. A file does not manage them.
    pub(crate) temporary_grants: BTreeMap<ConsumerId, BTreeMap<MemberId, u64>>,
    /// The bindings whose targets were deleted. They give no access, but their names are taken.
    pub(crate) dangling_bindings: BTreeMap<ConsumerId, BTreeSet<BindingName>>,
    /// The rules that admit edges, or lead to another account.
    pub(crate) foreign_rules: BTreeSet<RuleId>,
    /// The consumers for which each member has a read grant, whoever owns them.
    pub(crate) granted: BTreeMap<MemberId, BTreeSet<ConsumerId>>,
    /// The file that has listed each object.
    pub(crate) listings: BTreeMap<ObjectId, v1::FileIdentity>,
    /// The operations that the caller may run in the whole account.
    allowed: Vec<String>,
    presence: BTreeMap<MemberId, Presence>,
}

impl Cluster {
    pub(crate) async fn fetch(client: &Client, account: v1::Account, owns: &Patterns) -> Result<Self, Failure> {
        let request = v1::ListAllowedRequest { account: account.id.clone(), store: String::new() };
        let allowed = client.list_allowed(request).await?.operations;
        let mut cluster = Self {
            sight: find_sight(&allowed)?,
            granted: BTreeMap::new(),
            listings: BTreeMap::new(),
            allowed,
            account,
            access: Access::default(),
            environments: BTreeSet::new(),
            store_ids: BTreeMap::new(),
            token_roles: Vec::new(),
            temporary_grants: BTreeMap::new(),
            dangling_bindings: BTreeMap::new(),
            foreign_rules: BTreeSet::new(),
            presence: BTreeMap::new(),
        };

        cluster.fetch_environments(client).await?;
        cluster.fetch_consumers(client).await?;
        cluster.fetch_stores(client).await?;
        cluster.fetch_bindings(client).await?;
        cluster.fetch_read_grants(client, owns).await?;
        if cluster.sight >= Sight::AccountMembers {
            cluster.fetch_members(client).await?;
            cluster.fetch_token_roles(client).await?;
        }
        if cluster.sight == Sight::Everything {
            cluster.fetch_rules(client).await?;
        }
        cluster.fetch_listings(client).await?;
        Ok(cluster)
    }

    fn may(&self, operation: &str) -> bool {
        self.allowed.iter().any(|name| name == operation)
    }

    pub(crate) fn may_record(&self, object: &ObjectId) -> bool {
        self.may(match object {
            ObjectId::Store(_) => "stores.delete",
            ObjectId::Consumer(_) => "consumers.delete",
            ObjectId::Member(_) => "members.delete",
        })
    }

    /// Whether pruning the object would change this account. A cluster member may have nothing to do with it.
    pub(crate) fn has_stake_in(&self, object: &ObjectId) -> bool {
        let ObjectId::Member(id) = object else { return true };
        self.has_to_itself(id) || self.access.members.get(id).is_some_and(|member| !member.roles.is_empty())
    }

    async fn fetch_listings(&mut self, client: &Client) -> Result<(), Failure> {
        let fetched = fetch_all_pages(|page| {
            let request = v1::ListFilesRequest { account: self.account.id.clone(), page: Some(page) };
            async { client.list_files(request).await.map(|reply| (reply.listings, reply.next_page)) }
        });

        for listing in fetched.await? {
            let object = match listing.object.and_then(|object| object.object) {
                Some(Object::Store(name)) => ObjectId::Store(read_name(&name)?),
                Some(Object::Consumer(consumer)) => ObjectId::Consumer(read_consumer(consumer.kind, &consumer.name)?),
                Some(Object::Member(name)) => ObjectId::Member(MemberId { in_cluster: false, name: read_name(&name)? }),
                Some(Object::ClusterMember(name)) => {
                    ObjectId::Member(MemberId { in_cluster: true, name: read_name(&name)? })
                }
                None => continue,
            };
            self.listings.insert(object, listing.file.unwrap_or_default());
        }
        Ok(())
    }

    /// Whether a member is the account's, or is the cluster's but has access only in this account.
    pub(crate) fn has_to_itself(&self, member: &MemberId) -> bool {
        matches!(self.presence.get(member), None | Some(Presence::OnlyHere))
    }

    pub(crate) fn has_access_here(&self, cluster_member: &MemberId) -> bool {
        matches!(self.presence.get(cluster_member), Some(Presence::OnlyHere | Presence::HereAndElsewhere))
    }

    pub(crate) fn has_access_elsewhere(&self, member: &MemberId) -> bool {
        matches!(self.presence.get(member), Some(Presence::OnlyElsewhere | Presence::HereAndElsewhere))
    }

    async fn fetch_environments(&mut self, client: &Client) -> Result<(), Failure> {
        if self.may("environments.list") {
            let listed =
                client.list_environments(v1::ListEnvironmentsRequest { account: self.account.id.clone() }).await?;
            let names = listed.environments.iter().filter(|listed| !listed.label).map(|listed| read_name(&listed.name));
            self.environments = names.collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    fn read_place(&self, project: &str, environment: &str) -> Place {
        let is_for_all = environment.is_empty() && !self.environments.is_empty();
        Place { project: project.parse().ok(), environment: environment.parse().ok(), is_for_all }
    }

    /// Whether a store has the key domain of its environment, which a file does not name.
    pub(crate) fn is_in_environment(&self, store: &Store) -> bool {
        store.place.environment.as_ref().is_some_and(|name| self.environments.contains(name))
    }

    async fn fetch_consumers(&mut self, client: &Client) -> Result<(), Failure> {
        let consumers = fetch_all_pages(|page| {
            let request = v1::ListConsumersRequest { account: self.account.id.clone(), page: Some(page) };
            async { client.list_consumers(request).await.map(|reply| (reply.consumers, reply.next_page)) }
        });
        for consumer in consumers.await? {
            self.access.consumers.insert(read_consumer(consumer.kind, &consumer.name)?, Consumer::default());
        }

        let apps = fetch_all_pages(|page| {
            let request =
                v1::ListAppsRequest { account: self.account.id.clone(), page: Some(page), ..Default::default() };
            async { client.list_apps(request).await.map(|reply| (reply.apps, reply.next_page)) }
        });
        for app in apps.await? {
            // An app whose store was deleted or renamed counts as a plain consumer.
            let Some(consumer) = app.consumer.filter(|consumer| consumer.name == app.store_name) else { continue };
            let id = read_consumer(consumer.kind, &consumer.name)?;
            let place = self.read_place(&app.project, &app.environment);
            self.access.consumers.entry(id).or_default().app =
                Some(App { store: read_name(&app.store_name)?, place, allowed: BTreeSet::from_iter(app.allowed) });
        }
        Ok(())
    }

    async fn fetch_stores(&mut self, client: &Client) -> Result<(), Failure> {
        // Listing the stores of an empty account would create its default store.
        let account = &self.account.id;
        if client.show_quota(v1::ShowQuotaRequest { account: account.clone() }).await?.stores == 0 {
            return Ok(());
        }

        let stores = fetch_all_pages(|page| {
            let request = v1::ListStoresRequest { account: account.clone(), page: Some(page) };
            async { client.list_stores(request).await.map(|reply| (reply.stores, reply.next_page)) }
        });
        for store in stores.await? {
            let scopes = store.scopes.iter().filter_map(|scope| scope.parse::<Scope>().ok()).collect();
            let read = Store {
                place: self.read_place(&store.project, &store.environment),
                scopes: Placed::in_cluster(scopes),
                domain: Some(Placed::in_cluster(read_name(&store.domain)?)),
                rollout: store.default_plan.map(Placed::in_cluster),
                ..Store::default()
            };
            self.access.stores.insert(read_name(&store.name)?, read);
            self.store_ids.insert(read_name(&store.name)?, store.id);
        }

        let request = v1::ListRotatorsRequest { account: account.clone(), secret: None };
        for group in client.list_rotators(request).await?.rotators {
            let secrets = group.secrets.iter().map(|secret| read_name(secret)).collect::<Result<_, _>>()?;
            if let Some(store) = self.find_store(&group.store_name) {
                store.rotations.insert(secrets, Placed::in_cluster(group.schedule.unwrap_or_default()));
            }
        }
        Ok(())
    }

    fn find_store(&mut self, name: &str) -> Option<&mut Store> {
        self.access.stores.get_mut(&StoreName::new(name).ok()?)
    }

    async fn fetch_bindings(&mut self, client: &Client) -> Result<(), Failure> {
        let bindings = fetch_all_pages(|page| {
            let account = self.account.id.clone();
            let request = v1::ListBindingsRequest { account, consumer: None, page: Some(page) };
            async { client.list_bindings(request).await.map(|reply| (reply.bindings, reply.next_page)) }
        });

        for binding in bindings.await? {
            let consumer = read_consumer(binding.consumer_kind, &binding.consumer_name)?;
            let name = read_name(&binding.name)?;
            if binding.target_deleted {
                self.dangling_bindings.entry(consumer).or_default().insert(name);
                continue;
            }

            let target = Target { store: read_name(&binding.store_name)?, secret: binding.secret_name.parse().ok() };
            self.access.consumers.entry(consumer).or_default().bindings.insert(name, Placed::in_cluster(target));
        }
        Ok(())
    }

    async fn fetch_read_grants(&mut self, client: &Client, owns: &Patterns) -> Result<(), Failure> {
        let owned = self.access.consumers.keys().filter(|id| owns.own_consumer(id)).cloned();
        let calls = stream::iter(owned).map(|id| list_read_grants(client, &self.account.id, id));
        let lists: Vec<_> = calls.buffer_unordered(CONCURRENT_CALLS).try_collect().await?;

        for (id, grants) in lists {
            for grant in grants {
                let member = read_member(&grant.member.unwrap_or_default())?;
                if grant.expires_ms == 0 {
                    self.access.consumers.entry(id.clone()).or_default().readers.insert(member, 0);
                } else {
                    self.temporary_grants.entry(id.clone()).or_default().insert(member, grant.expires_ms);
                }
            }
        }
        Ok(())
    }

    async fn fetch_members(&mut self, client: &Client) -> Result<(), Failure> {
        let home = if self.sight == Sight::Everything { "" } else { &self.account.id };
        let members = fetch_all_pages(|page| {
            let request = v1::ListMembersRequest { account: home.to_owned(), page: Some(page) };
            async { client.list_members(request).await.map(|reply| (reply.members, reply.next_page)) }
        });

        for member in members.await? {
            if member.account_id.is_empty() || member.account_id == self.account.id {
                self.add_member(member)?;
            }
        }
        Ok(())
    }

    fn add_member(&mut self, listed: v1::RoleMember) -> Result<(), Failure> {
        let id = MemberId { in_cluster: listed.account_id.is_empty(), name: read_name(&listed.name)? };
        if id.in_cluster {
            self.presence.insert(id.clone(), self.find_presence(&listed));
        }

        // The ids are in the order of the grants, which read `ACCOUNT/KIND/NAME`.
        let grants = listed.read_grants.iter().zip(&listed.read_grant_account_ids);
        let here = grants.filter(|(_, account)| **account == self.account.id);
        let consumers =
            here.filter_map(|(grant, _)| grant.strip_prefix(&self.account.name)?.strip_prefix('/')?.parse().ok());
        self.granted.insert(id.clone(), consumers.collect());

        let mut member = Member::default();
        for grant in listed.roles {
            // A file does not manage the roles that expire.
            if grant.account != self.account.id || grant.expires_ms != 0 {
                continue;
            }
            if grant.store.is_empty() {
                let place = grant.describe_place();
                member.roles.insert(if place.is_empty() { grant.role } else { format!("{}@{place}", grant.role) }, 0);
            } else if let Some(store) = self.find_store(&grant.store_name) {
                store.roles.entry(id.clone()).or_default().insert(grant.role, 0);
            }
        }
        self.access.members.insert(id, member);
        Ok(())
    }

    fn find_presence(&self, member: &v1::RoleMember) -> Presence {
        let roles = member.roles.iter().map(|grant| &grant.account);
        let accounts = Vec::from_iter(roles.chain(&member.read_grant_account_ids));
        let is_here = accounts.contains(&&self.account.id);
        let is_elsewhere = accounts.iter().any(|account| **account != self.account.id);

        match (is_here, is_elsewhere) {
            (false, false) => Presence::Nowhere,
            (true, false) => Presence::OnlyHere,
            (false, true) => Presence::OnlyElsewhere,
            (true, true) => Presence::HereAndElsewhere,
        }
    }

    async fn fetch_token_roles(&mut self, client: &Client) -> Result<(), Failure> {
        let tokens = fetch_all_pages(|page| async {
            let reply = client.list_tokens(v1::ListTokensRequest { page: Some(page) }).await?;
            Ok((reply.tokens, reply.next_page))
        });

        for token in tokens.await?.into_iter().filter(|token| token.member.is_none()) {
            let expires_ms = (token.expires_ms > 0).then_some(token.expires_ms);
            for grant in token.grants.into_iter().filter(|grant| grant.account == self.account.id) {
                if let Ok(store) = grant.store_name.parse() {
                    self.token_roles.push(TokenRole { token: token.name.clone(), role: grant.role, store, expires_ms });
                }
            }
        }
        Ok(())
    }

    async fn fetch_rules(&mut self, client: &Client) -> Result<(), Failure> {
        let rules = fetch_all_pages(|page| {
            let request = v1::ListRulesRequest { issuer: String::new(), page: Some(page) };
            async { client.list_rules(request).await.map(|reply| (reply.rules, reply.next_page)) }
        });

        for rule in rules.await? {
            let id = RuleId { issuer: read_name(&rule.issuer)?, name: read_name(&rule.name)? };
            let is_here = rule.account_id.is_empty() || rule.account_id == self.account.id;
            let gives = match rule.gives {
                Some(v1::rule::Gives::Consumer(consumer)) if is_here => {
                    Gives::Consumer(read_consumer(consumer.kind, &consumer.name)?)
                }
                Some(v1::rule::Gives::Login(login)) if is_here => Gives::Login(Login {
                    member: read_member(&login.member.unwrap_or_default())?,
                    lifetime_ms: login.lifetime_ms,
                    logins_max: login.logins_max,
                    logins_per_minute: login.logins_per_minute,
                }),
                _ => {
                    self.foreign_rules.insert(id);
                    continue;
                }
            };

            let claims = rule.claims.into_iter().map(|claim| (claim.name, claim.value)).collect();
            self.access.rules.insert(id, Placed::in_cluster(Rule { claims, gives }));
        }
        Ok(())
    }
}

fn find_sight(allowed: &[String]) -> Result<Sight, Failure> {
    let may = |operation: &str| allowed.iter().any(|name| name == operation);

    if !may("consumers.list") {
        let message = "`apply` needs a role for the whole account, such as reporter, besides any roles in its stores";
        Err(Failure::with_kind(ErrorKind::Denied, message))
    } else if may("issuers.list_rules") {
        Ok(Sight::Everything)
    } else if may("members.show") {
        Ok(Sight::AccountMembers)
    } else {
        Ok(Sight::NoMembers)
    }
}

async fn list_read_grants(
    client: &Client,
    account: &str,
    id: ConsumerId,
) -> Result<(ConsumerId, Vec<v1::ReadGrant>), Failure> {
    match client.list_read_grants(v1::ListReadGrantsRequest { consumer: Some(id.to_message(account)) }).await {
        Ok(reply) => Ok((id, reply.grants)),
        // The consumer was deleted since it was listed.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok((id, Vec::new())),
        Err(error) => Err(error.into()),
    }
}

fn read_name<T: FromStr>(text: &str) -> Result<T, Failure> {
    text.parse()
        .map_err(|_| Failure::failed("the cluster has an object that this version cannot read: upgrade `cinnabar`"))
}

fn read_consumer(kind: i32, name: &str) -> Result<ConsumerId, Failure> {
    read_name(&display::format_consumer(kind, name))
}

fn read_member(member: &v1::MemberRef) -> Result<MemberId, Failure> {
    Ok(MemberId { in_cluster: member.account.is_empty(), name: read_name(&member.name)? })
}
