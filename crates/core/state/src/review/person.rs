//! Decides which access belongs to one person.
//!
//! The state has no record of a person. One name can be a cluster member, a member of several accounts, the name of
//! tokens, and the e-mail address in logins. A [`Person`] joins these, ignoring case. It follows logins by their
//! subject, so it also finds those under an earlier address.

use std::collections::{BTreeMap, BTreeSet};

use types::TokenId;

use super::AccessEntry;
use crate::{
    AccessItem, MemberRef, RecordError, RuleRef, State,
    limits::PAGE_MAX,
    read_all_pages,
    record::{Actor, RuleRecord, RuleResult, Subject},
};

/// The claims whose value identifies one user at the usual providers.
const PERSONAL_CLAIMS: [&str; 5] = ["/sub", "/oid", "/email", "/upn", "/preferred_username"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The person's own member, token, login, read grant or rule.
    Own,
    /// A member of another name that only this person can sign in as, or one of its tokens. It may be theirs, or a
    /// group's that has shrunk to one person, so only an operator can decide.
    Linked,
    /// The person's account at an identity provider, or a rule that lets that account act as somebody else's member.
    Provider,
    /// A credential that the person created or rolled, directly or through other tokens.
    Created,
    /// Like `Created`, for a Worker version, node, issuer or rule. Also a credential that came from a login under such
    /// a rule.
    Added,
}

pub struct Person {
    /// In lower case.
    name: String,
    /// Set if the name is a token's id. Whoever has its text counts as the person.
    token: Option<TokenId>,
    subjects: BTreeSet<Subject>,
    /// The rules that match this person and nobody else.
    rules: BTreeSet<RuleRef>,
    linked_members: BTreeSet<MemberRef>,
    /// Whether several people can sign in as a member of this name.
    pub is_group: bool,
}

impl Person {
    /// Whether this person has made a proposal, or has approved it.
    pub fn has_signed(&self, proposal: &crate::record::ProposalRecord) -> bool {
        use crate::record::Party;
        let mut parties = proposal.approvals.iter().map(|signature| &signature.party).chain([&proposal.proposer]);
        parties.any(|party| match party {
            Party::Person(subject) => self.subjects.contains(subject),
            Party::Member(member) => member.name.as_str().to_lowercase() == self.name,
            Party::Token(_) | Party::Rule(_) => false,
        })
    }

    /// A person of whom only the name is known.
    pub(super) fn named(name: &str) -> Self {
        Self {
            name: name.to_lowercase(),
            token: name.parse().ok(),
            subjects: BTreeSet::new(),
            rules: BTreeSet::new(),
            linked_members: BTreeSet::new(),
            is_group: false,
        }
    }

    /// Whether `actor` is a login under this person's name. `name` is that name in its own case, which matters in a subject.
    pub(super) fn has_name_of(&self, actor: &Actor, name: &str) -> bool {
        let subject = actor.subject.as_ref();
        subject.is_some_and(|subject| actor.name.is_called(name) || subject.id == name || self.has_label_of(actor))
    }

    /// `name` is an e-mail address, the name of a member or token, a subject, or a token's id.
    pub fn find(state: &State, entries: &[AccessEntry], name: &str) -> Result<Self, RecordError> {
        let mut person = Self::named(name);
        let rules: Vec<_> = read_all_pages(|after| state.rules(None, after, PAGE_MAX)).collect::<Result<_, _>>()?;
        person.is_group = person.names_group(&rules);

        // Collect the subjects of their present and past logins.
        for actor in entries.iter().flat_map(|entry| entry.actor.iter().chain(&entry.ownership.creators)) {
            if person.has_name_of(actor, name) {
                person.subjects.extend(actor.subject.clone());
            }
        }

        for (rule, record) in &rules {
            let Some((claim, value)) = find_personal_claim(record) else { continue };
            let subject = Subject { issuer: rule.issuer.clone(), id: value.to_owned() };
            let is_for_own_member = matches!(&record.result, RuleResult::Login(terms) if person.owns(&terms.member));
            if is_for_own_member || person.is_named(value) || person.subjects.contains(&subject) {
                person.rules.insert(rule.clone());
                if claim == "/sub" {
                    person.subjects.insert(subject);
                }
            }
        }

        person.linked_members = person.find_linked_members(&rules);
        Ok(person)
    }

    /// Finds the members whose rules all name this person.
    fn find_linked_members(&self, rules: &[(RuleRef, RuleRecord)]) -> BTreeSet<MemberRef> {
        let mut theirs = BTreeSet::new();
        let mut others = BTreeSet::new();
        for (rule, record) in rules {
            if let RuleResult::Login(terms) = &record.result {
                let members = if self.rules.contains(rule) { &mut theirs } else { &mut others };
                members.insert(terms.member.clone());
            }
        }
        &theirs - &others
    }

    /// A member is a group's if one of its rules matches several users, or if two rules name different users of one
    /// issuer.
    fn names_group(&self, rules: &[(RuleRef, RuleRecord)]) -> bool {
        let mut first_users = BTreeMap::new();
        for (rule, record) in rules {
            let RuleResult::Login(terms) = &record.result else { continue };
            if !self.is_named(terms.member.name.as_str()) {
                continue;
            }

            let is_shared = match find_personal_claim(record) {
                Some((claim, user)) => {
                    let (first_claim, first_user) =
                        *first_users.entry((&terms.member, &rule.issuer)).or_insert((claim, user));
                    // One rule may have the person's address, and another their subject.
                    let is_alias = first_claim != claim && (self.is_named(first_user) || self.is_named(user));
                    first_user != user && !is_alias
                }
                None => true,
            };
            if is_shared {
                return true;
            }
        }
        false
    }

    /// Returns `None` if the entry has nothing to do with this person.
    pub fn relation_to(&self, entry: &AccessEntry) -> Option<Relation> {
        let is_of_own_member = entry.members.iter().any(|member| self.owns(member));
        let is_of_linked_member = entry.members.iter().any(|member| self.linked_members.contains(member));
        let is_held = entry.actor.as_ref().is_some_and(|actor| self.holds(actor));

        match &entry.item {
            AccessItem::SsoUser(_) => is_held.then_some(Relation::Provider),
            AccessItem::ConsumerToken(..) if self.is_named(&entry.name) => Some(Relation::Own),
            _ if is_of_own_member || is_held => Some(Relation::Own),
            AccessItem::Rule(rule) if self.rules.contains(rule) => Some(Relation::Provider),
            _ if let Some(relation) = self.relation_as_creator(entry) => Some(relation),
            AccessItem::Member(_) | AccessItem::OperatorToken(_) if is_of_linked_member => Some(Relation::Linked),
            _ => None,
        }
    }

    fn relation_as_creator(&self, entry: &AccessEntry) -> Option<Relation> {
        // Another person's login ends with its rule, which is listed instead.
        let is_login = |actor: &Actor| actor.subject.is_some();
        if entry.actor.as_ref().is_some_and(is_login) {
            return None;
        }

        // A login's creator is whoever added its rule. That person has not seen the login, or what it created.
        let creators = &entry.ownership.creators;
        let since_person = &creators[..creators.iter().position(|creator| self.holds(creator))?];
        let has_seen_it = entry.item.revocation().is_some() && !since_person.iter().any(is_login);
        Some(if has_seen_it { Relation::Created } else { Relation::Added })
    }

    /// Whether `actor` is one of this person's tokens or logins.
    pub fn holds(&self, actor: &Actor) -> bool {
        if self.token == Some(actor.token) {
            return true;
        }

        let has_subject = actor.subject.as_ref().is_some_and(|subject| self.subjects.contains(subject));
        match &actor.member {
            Some(member) => has_subject || self.owns(member),
            None => self.is_named(actor.name.as_str()) || self.has_label_of(actor),
        }
    }

    fn owns(&self, member: &MemberRef) -> bool {
        self.is_named(member.name.as_str())
    }

    fn has_label_of(&self, actor: &Actor) -> bool {
        types::PrincipalName::split_label(actor.name.as_str()).is_some_and(|(label, _)| self.is_named(label))
    }

    pub(super) fn is_named(&self, name: &str) -> bool {
        name.to_lowercase() == self.name
    }
}

/// Returns the claim and value that restrict a rule to one user, if it has such a claim.
fn find_personal_claim(rule: &RuleRecord) -> Option<(&'static str, &str)> {
    let mut values = PERSONAL_CLAIMS.into_iter().filter_map(|claim| Some((claim, rule.claims.get(claim)?.as_str())));
    values.find(|(_, value)| !value.ends_with('*'))
}
