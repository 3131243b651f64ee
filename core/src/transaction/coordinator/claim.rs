//! The rounds in which an attempt claims its token for its home (**Rule (token claims)**). Usually there is one.
//!
//! ```text
//!   Claim ─► claimed for another home ─► Resolve there ─► Lookup there ─► a receipt: mismatch
//!     ▲ └─► FindClaim, after a split ──────▲                  │
//!     └───────────────── no receipt: replace the claim ───────┘
//! ```
//!
//! A claim does not prove a commit: its transaction may have been cancelled or abandoned. Resolve raises the other
//! home's floor, so that the lack of a receipt is final. A principal's receipts differ by their actions, so its claim
//! for other actions at the same home takes this path too.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Coordinator, Outcome, Phase, token_address};
use crate::message::transact::{
    Address, Attempt, Claim, ClaimNames, Failure, Identity, Step, TransactReply, TransactRequest,
};
use crate::planted::{self, Bug};
use crate::transaction::parts::{failure_of, is_transient};
use crate::transaction::{HOME_TABLE, Next, Response, token};

/// What the claims of all attempts share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Claimant {
    home_table: u64,
    /// See [`Claim::name_hash`].
    name_hash: u64,
    /// Without a principal, both are the token's hash.
    names: ClaimNames,
}

impl Claimant {
    pub(super) fn new(
        home_table: u64,
        identity: &Identity,
        first_table: &str,
        principal: Option<&str>,
    ) -> Claimant {
        let name = if identity.home.table == home_table { HOME_TABLE } else { first_table };
        let shared = identity.token;
        let hash = principal.map_or(0, |it| xxh3_64_with_seed(it.as_bytes(), shared));
        let names = ClaimNames { own: token::varied(shared, hash), shared };
        Claimant { home_table, name_hash: xxh3_64(name.as_bytes()), names }
    }

    fn has_principal(self) -> bool {
        self.names.own != self.names.shared
    }
}

/// The step whose response is awaited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Sent {
    #[default]
    Claim,
    FindClaim,
    /// To this home.
    Resolve(Address),
    Lookup,
}

/// One attempt's progress, with the fields of its next [`Step::Claim`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Claiming {
    sent: Sent,
    /// The attempt of the claim that is contested, and the name of that claim's receipt.
    contested: Option<(Attempt, u64)>,
    consulted: Option<u64>,
}

impl Coordinator {
    pub(super) fn claim(&mut self, state: Claiming) -> Next<Outcome> {
        let Some(claimant @ Claimant { home_table, name_hash, names }) = self.claimant else {
            return self.prepare_all();
        };
        let claim = Claim { identity: self.identity.clone(), name_hash };
        let (replaces, consulted) = (state.contested.map(|it| it.0), state.consulted);
        let step = match claimant.has_principal() {
            true => Step::ClaimAs { claim, names, replaces, consulted },
            false => Step::Claim { claim, replaces, consulted },
        };
        self.send(state, Sent::Claim, token_address(home_table, names.shared).request(step))
    }

    pub(super) fn advance_claim(
        &mut self,
        mut state: Claiming,
        response: Response,
    ) -> Next<Outcome> {
        use TransactReply::{Absent, Claimed, Committed, Done, Inherited, Mismatch};
        let claimant = self.claimant.expect("it has sent a claim");
        let find = match claimant.has_principal() {
            true => Step::FindClaimAs(claimant.names),
            false => Step::FindClaim { token: claimant.names.shared },
        };
        match (std::mem::take(&mut state.sent), response) {
            (Sent::Claim, Ok(Done)) => self.prepare_all(),
            (Sent::Claim, Ok(Inherited { group, parent })) => {
                state.consulted = Some(group);
                self.send(state, Sent::FindClaim, parent.request(find))
            }
            (Sent::FindClaim, Ok(Absent(Some(parent)))) => {
                self.send(state, Sent::FindClaim, parent.request(find))
            }
            (Sent::Claim | Sent::FindClaim, Ok(Claimed(other))) => self.contest(state, other),
            (Sent::Resolve(at), Ok(Absent(_) | Committed(_)))
            | (Sent::Lookup, Ok(Absent(Some(at)))) => self.find_receipt(state, &at),
            (Sent::Lookup, Ok(Mismatch)) => Next::done(Outcome::Mismatch),
            // The principal's claim would hide the shared one, which alone leads to this receipt.
            (Sent::Lookup, Ok(Committed(_))) if claimant.has_principal() => self.prepare_all(),
            // A receipt for the same actions is at this request's home, where Decide finds it again.
            (Sent::FindClaim, Ok(Absent(None)))
            | (Sent::Lookup, Ok(Absent(None) | Committed(_))) => self.claim(state),
            (_, response) => self.fail_claim(failure_of(response)),
        }
    }

    /// **Rule (receipts).** An earlier request may have committed, so a Decide that cannot commit asks for its receipt.
    fn fail_claim(&mut self, failure: Failure) -> Next<Outcome> {
        // A partition without a quorum uses up all the time, but the receipt may be in a healthy one.
        let is_home = self.claimant.is_some_and(|it| it.home_table == self.identity.home.table);
        if is_home && !self.has_time() || is_transient(&failure) && self.may_repeat() {
            return self.fail(failure);
        }
        (self.own, self.votes.failure) = (0, Some(failure));
        self.decide()
    }

    /// Begins to find out whether another claim may be replaced.
    fn contest(&mut self, mut state: Claiming, other: Claim) -> Next<Outcome> {
        let Claimant { home_table, name_hash, .. } = self.claimant.expect("it has sent a claim");
        let Identity { attempt, token, home } = other.identity;
        state.contested = Some((attempt, token));
        if home.table == home_table || self.actions.iter().any(|it| it.address.table == home.table)
        {
            if planted::has(Bug::ReplaceLiveClaim) {
                return self.find_receipt(state, &home);
            }
            let request = home.request(Step::Resolve { attempt, token });
            self.send(state, Sent::Resolve(home), request)
        } else if other.name_hash == name_hash {
            // The table was created again, and one of the two ids is stale. If this home responds, it is the other id.
            self.find_receipt(state, &self.identity.home.clone())
        } else {
            // A client has routes only for its request's tables. The requests differ in any case.
            Next::done(Outcome::Mismatch)
        }
    }

    fn find_receipt(&mut self, state: Claiming, at: &Address) -> Next<Outcome> {
        let (_, token) = state.contested.expect("only a contest looks for a receipt");
        let step = Step::Lookup { token, digest: self.digest };
        self.send(state, Sent::Lookup, at.request(step))
    }

    fn send(&mut self, state: Claiming, sent: Sent, request: TransactRequest) -> Next<Outcome> {
        if !self.has_time() {
            return self.time_out();
        }
        self.phase = Phase::Claim(Claiming { sent, ..state });
        Next::round(vec![request])
    }
}
