//! [`Teller`]: one try of a transfer or of a read, in Forebay or in etcd.

use std::io;

use forebay_core::item::Item;
use forebay_net::client::{ClientError, ErrorCode, Table, TransactionError, UpdateExpression};

use super::books::{Account, BALANCE, ID, TRANSFERS, Transfer};
use crate::protocols::etcd::{Swap, Transactions};

/// One client of the store.
#[derive(Debug)]
pub(crate) enum Teller {
    Forebay(Table),
    Etcd(Box<Transactions>),
}

/// Why a try has failed.
#[derive(Debug)]
pub(super) enum Setback {
    Conflict,
    /// The outcome is unknown, or the store is unavailable. A retry with the same token is safe.
    Transient(String),
    /// A retry cannot help, or would not be safe.
    Fatal(String),
}

impl From<TransactionError> for Setback {
    fn from(error: TransactionError) -> Setback {
        use ErrorCode::{AccessDenied, InvalidRequest, UnknownKind};
        match error {
            _ if error.is_conflict() => Setback::Conflict,
            TransactionError::Client(
                ClientError::Refused { code: AccessDenied | InvalidRequest | UnknownKind, .. }
                | ClientError::InvalidKey(_),
            ) => Setback::Fatal(error.to_string()),
            TransactionError::Client(_) | TransactionError::InProgress => {
                Setback::Transient(error.to_string())
            }
            _ => Setback::Fatal(error.to_string()),
        }
    }
}

/// etcd has no request tokens.
impl From<io::Error> for Setback {
    fn from(error: io::Error) -> Setback {
        Setback::Fatal(error.to_string())
    }
}

impl Teller {
    /// Reads these accounts in one transaction.
    pub(super) async fn read(&mut self, ids: &[String]) -> Result<Vec<Account>, Setback> {
        let accounts: Result<_, String> = match self {
            Teller::Forebay(table) => {
                let gets = ids.iter().map(|id| table.get(&key(id)));
                let items = gets.fold(table.client().transact_get(), |all, it| all.get(it)).send();
                let account = |it: &Option<Item>| it.as_ref().map(Account::of_item).transpose();
                items.await?.iter().map(|it| Ok(account(it)?.unwrap_or_default())).collect()
            }
            Teller::Etcd(etcd) => {
                etcd.get(ids).await?.iter().map(|it| decode(it.as_deref())).collect()
            }
        };
        accounts.map_err(Setback::Fatal)
    }

    /// Returns whether an earlier try with the token had already made the transfer.
    pub(super) async fn transfer(
        &mut self,
        transfer: &Transfer,
        token: &str,
    ) -> Result<bool, Setback> {
        match self {
            // Without conditions, only the token keeps a retry from making the transfer twice.
            Teller::Forebay(table) => {
                let [from, to] = transfer.each_ref().map(|(id, change)| {
                    let update = UpdateExpression::new().add(BALANCE, change.balance);
                    table.update(&key(id), update.add(TRANSFERS, change.transfers))
                });
                let both = table.client().transact_write().action(from).action(to);
                Ok(both.token(token).send().await?.is_replay)
            }
            // etcd cannot add to a value, so a transfer is a read and a conditional write.
            Teller::Etcd(etcd) => {
                let olds = etcd.get(&transfer.clone().map(|(id, _)| id)).await?;
                let mut swaps = Vec::new();
                for ((id, change), old) in transfer.iter().zip(olds) {
                    let mut account = decode(old.as_deref()).map_err(Setback::Fatal)?;
                    account += *change;
                    let new = format!("{} {}", account.balance, account.transfers).into_bytes();
                    swaps.push(Swap { key: id.clone(), old, new });
                }
                if etcd.swap(&swaps).await? { Ok(false) } else { Err(Setback::Conflict) }
            }
        }
    }
}

pub(super) fn key(id: &str) -> Item {
    Item::new().with(ID, id)
}

/// An account from its value in etcd.
fn decode(value: Option<&[u8]>) -> Result<Account, String> {
    let text = String::from_utf8_lossy(value.unwrap_or(b"0 0"));
    let account = text.split_once(' ').and_then(|(balance, transfers)| {
        Some(Account { balance: balance.parse().ok()?, transfers: transfers.parse().ok()? })
    });
    account.ok_or_else(|| format!("{text:?} is not an account"))
}
