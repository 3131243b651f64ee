//! What a partition of the home table does for the steps that claim a token (**Rule (token claims)**).

use super::{Leader, Participant, SKEW_MICROS_MAX, Stepped, check_address};
use crate::message::transact::{Address, Attempt, Claim, ClaimNames, TransactReply};
use crate::planted::{self, Bug};
use crate::transaction::RECEIPT_MICROS;
use crate::transaction::rows::ClaimRow;

impl<L: Leader> Participant<'_, L> {
    pub(super) fn claim(
        &mut self,
        mut claim: Claim,
        names: ClaimNames,
        replaces: Option<Attempt>,
        consulted: Option<u64>,
    ) -> Stepped<TransactReply, L> {
        check_address(&claim.identity.home)?;
        self.0.check_decides()?;
        let (token, group) = (claim.identity.token, self.0.partition().0);
        match self.binding_claim(names)? {
            // A floor at the latest start stops all attempts that have claimed this home.
            Some(stored)
                if stored.identity.home == claim.identity.home
                    && stored.identity.token == token =>
            {
                claim.identity.attempt = claim.identity.attempt.max(stored.identity.attempt);
            }
            Some(stored)
                if replaces != Some(stored.identity.attempt)
                    && !planted::has(Bug::OverwriteClaim) =>
            {
                return Ok(TransactReply::Claimed(stored));
            }
            None if consulted != Some(group)
                && let Some(parent) = self.parent_with_claims() =>
            {
                return Ok(TransactReply::Inherited { group, parent });
            }
            _ => {}
        }
        // Only a partition with a floor is swept, and consulted by the children of its splits.
        self.raise_floor(0)?;
        let row = ClaimRow { claim, commit_micros_max: self.0.now_micros() + SKEW_MICROS_MAX };
        self.log_row(ClaimRow::position(names.own), Some(&row.to_bytes(names.own)))?;
        Ok(TransactReply::Done)
    }

    pub(super) fn find_claim(&mut self, names: ClaimNames) -> Stepped<TransactReply, L> {
        Ok(match self.binding_claim(names)? {
            Some(claim) => TransactReply::Claimed(claim),
            None => TransactReply::Absent(self.parent_with_claims()),
        })
    }

    fn binding_claim(&mut self, names: ClaimNames) -> Stepped<Option<Claim>, L> {
        match self.stored_claim(names.own)? {
            None if names.shared != names.own => self.stored_claim(names.shared),
            own => Ok(own),
        }
    }

    fn stored_claim(&mut self, name: u64) -> Stepped<Option<Claim>, L> {
        let Some(bytes) = self.row(ClaimRow::position(name))? else { return Ok(None) };
        let row = ClaimRow::parse(name, &bytes).ok_or_else(|| self.damaged())?;
        Ok((!row.is_expired(self.0.expiry_micros(), RECEIPT_MICROS)).then_some(row.claim))
    }

    /// The parent, until its claims for this partition's tokens have expired.
    fn parent_with_claims(&mut self) -> Option<Address> {
        let (parent, split_micros) = self.parent()?;
        let end_micros = split_micros.saturating_add(SKEW_MICROS_MAX + RECEIPT_MICROS);
        (self.0.expiry_micros() < end_micros).then_some(parent)
    }
}
