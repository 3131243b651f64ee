//! Accounts, and the checks on them. An account that does not exist has a balance of 0, so each bank's sum is always 0.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use forebay_core::item::Item;
use rand::Rng;

/// Few, so that a read of a whole bank seldom meets a transfer.
pub(super) const ACCOUNTS_PER_BANK: u32 = 4;
const AMOUNT_MAX: i64 = 1_000_000;

pub(super) const ID: &str = "id";
pub(super) const BALANCE: &str = "balance";
pub(super) const TRANSFERS: &str = "transfers";

/// The state of an account, or a change of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) balance: i64,
    /// How many transfers have changed it.
    pub(super) transfers: i64,
}

impl Account {
    pub(super) fn of_item(item: &Item) -> Result<Account, String> {
        let number = |name| item.get(name).and_then(|value| value.as_i64());
        let both = number(BALANCE).zip(number(TRANSFERS));
        let (balance, transfers) = both.ok_or_else(|| format!("{item:?} is not an account"))?;
        Ok(Account { balance, transfers })
    }
}

impl AddAssign for Account {
    fn add_assign(&mut self, change: Account) {
        self.balance = self.balance.wrapping_add(change.balance);
        self.transfers = self.transfers.wrapping_add(change.transfers);
    }
}

/// The changes of two accounts of one bank, by their ids.
pub(super) type Transfer = [(String, Account); 2];

fn id(bank: u32, account: u32) -> String {
    format!("bank{bank}/{account}")
}

pub(super) fn ids(bank: u32) -> Vec<String> {
    (0..ACCOUNTS_PER_BANK).map(|account| id(bank, account)).collect()
}

pub(super) fn draw(bank: u32, rng: &mut impl Rng) -> Transfer {
    let from = rng.random_range(0..ACCOUNTS_PER_BANK);
    let to = (from + rng.random_range(1..ACCOUNTS_PER_BANK)) % ACCOUNTS_PER_BANK;
    let amount = rng.random_range(1..=AMOUNT_MAX);
    [(from, -amount), (to, amount)]
        .map(|(account, balance)| (id(bank, account), Account { balance, transfers: 1 }))
}

/// Accounts by id.
#[derive(Clone, Debug, Default)]
pub(super) struct Books(BTreeMap<String, Account>);

impl Books {
    pub(super) fn add(&mut self, changes: impl IntoIterator<Item = (String, Account)>) {
        changes.into_iter().for_each(|(id, change)| *self.0.entry(id).or_default() += change);
    }

    /// Checks each bank's sum, and describes the books.
    pub(super) fn check_sums(&self) -> Result<String, String> {
        let (mut banks, mut sides) = (BTreeMap::<&str, Account>::new(), 0_i64);
        for (id, account) in &self.0 {
            *banks.entry(id.split('/').next().unwrap_or(id)).or_default() += *account;
            sides = sides.wrapping_add(account.transfers);
        }
        match banks.iter().find(|(_, sum)| sum.balance != 0) {
            Some((bank, sum)) => {
                Err(format!("the balances of {bank} add up to {} instead of 0", sum.balance))
            }
            None => Ok(format!("{} transfers in {} banks; every sum is 0", sides / 2, banks.len())),
        }
    }

    /// Checks that the store's accounts are exactly these.
    pub(super) fn check_equals(&self, stored: &Books) -> Result<(), String> {
        for (id, expected) in &self.0 {
            let found = stored.0.get(id).copied().unwrap_or_default();
            let fault = match found.transfers.cmp(&expected.transfers) {
                _ if found == *expected => continue,
                std::cmp::Ordering::Greater => "a transfer happened twice",
                _ => "an acknowledged transfer is missing",
            };
            return Err(format!("{fault}: {id} is {found:?} instead of {expected:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn half_a_transfer_a_repeated_one_and_a_lost_one_are_found() {
        let mut rng = SmallRng::seed_from_u64(1);
        let [first, second] = [0, 0].map(|bank| draw(bank, &mut rng));
        let books = |transfers: &[&[(String, Account)]]| {
            let mut books = Books::default();
            books.add(transfers.concat());
            books
        };
        let expected = books(&[&first, &second]);
        assert!(expected.check_sums().unwrap().starts_with("2 transfers in 1 bank"));
        assert_eq!(expected.check_equals(&books(&[&second, &first])), Ok(()));
        assert!(books(&[&first, &second[..1]]).check_sums().unwrap_err().contains("bank0"));
        let fault = |stored| expected.check_equals(&stored).unwrap_err();
        assert!(fault(books(&[&first, &second, &second])).contains("twice"));
        assert!(fault(books(&[&first])).contains("missing"));
    }
}
