//! Makes the database's locks follow the group's record.

use wire::v1;

use super::Rotator;
use crate::{
    error::RotatorError,
    listing::Listing,
    recipe::Recipe,
    users::{awaits_unlock, is_issued},
};

impl Rotator<'_> {
    /// Locks the unused users and unlocks those that are needed again. Updates `listing`, and returns the first error.
    pub(super) async fn update_locks(
        &self,
        recipe: &Recipe<'_>,
        record: &v1::Rotator,
        listing: &mut Listing,
    ) -> Result<(), RotatorError> {
        // After a restore, the record may be wrong about any lock.
        if record.restored {
            return Ok(());
        }

        let mut result = Ok(());
        for user in record.users.iter().filter(|user| is_issued(user) && user.may_be_locked) {
            let is_idle = !self.watch.borrow().seen.contains(&user.name) && listing.unwatched.is_empty();
            if awaits_unlock(user) {
                result = result.and(self.unlock(recipe, &user.name, listing).await);
            } else if listing.can_lock && listing.contains(&user.name) && is_idle {
                result = result.and(self.lock(recipe, &user.name, listing).await);
            }
        }
        result
    }

    async fn lock(&self, recipe: &Recipe<'_>, user: &str, listing: &mut Listing) -> Result<(), RotatorError> {
        recipe.change_user("lock", user).await?;
        *listing = recipe.list().await?.unwrap_or_default();
        if listing.contains(user) {
            return Err(RotatorError::LockedUserListed { user: user.to_owned() });
        }

        self.out.say(&self.label(format!("locked {user}")));
        Ok(())
    }

    async fn unlock(&self, recipe: &Recipe<'_>, user: &str, listing: &mut Listing) -> Result<(), RotatorError> {
        if listing.can_lock {
            recipe.change_user("unlock", user).await?;
            *listing = recipe.list().await?.unwrap_or_default();
        }
        if listing.users.get(user).is_none_or(|listed| listed.is_partial) {
            return Err(RotatorError::UnlockedUserMissing { user: user.to_owned() });
        }

        self.out.say(&self.label(format!("unlocked {user}")));
        Ok(())
    }
}
