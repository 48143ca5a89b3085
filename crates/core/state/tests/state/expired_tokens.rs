//! Expired tokens make room for new ones.

use state::{
    CommandBody, GrantScope, MemberRef, Permission, RejectionKind, TokenHolder, limits::TOKENS_PER_MEMBER_MAX,
};
use types::{FeatureLevel, TokenId, UnixMillis};

use crate::fixture::{Fixture, hash, id, init};

fn create(fixture: &mut Fixture, member: &MemberRef, number: usize) -> Result<(), RejectionKind> {
    let name = format!("t{number}");
    let body = CommandBody::CreateToken {
        token: TokenId::from_bytes(id(&name)),
        hash: hash(&name),
        holder: TokenHolder::Member(member.clone()),
        permission: Permission::Read,
        reach: vec![GrantScope::Cluster],
        expires: Some(UnixMillis::new(fixture.clock + 60_000)),
    };
    fixture.root(body).result.map(drop).map_err(|rejection| rejection.kind)
}

/// Fills a member's token quota, lets the tokens expire, and tries to create one more.
fn create_after_expiry(level: u32) -> Result<(), RejectionKind> {
    let mut fixture = Fixture::empty();
    let mut init = init();
    init.settings.feature_level = FeatureLevel::new(level);
    fixture.apply(state::Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

    let member = MemberRef { account: None, name: "ci".parse().unwrap() };
    fixture.root(CommandBody::CreateMember { member: member.clone(), grants: Vec::new() }).result.unwrap();
    for number in 0..TOKENS_PER_MEMBER_MAX {
        create(&mut fixture, &member, number).unwrap();
    }
    assert_eq!(create(&mut fixture, &member, 1000), Err(RejectionKind::QuotaExceeded));

    fixture.clock += 120_000;
    create(&mut fixture, &member, 1001)
}

/// This applies to a member's token limit since feature level 7.
#[test]
fn expired_tokens_make_room_for_new_tokens() {
    assert_eq!(create_after_expiry(6), Err(RejectionKind::QuotaExceeded));
    assert_eq!(create_after_expiry(7), Ok(()));
}
