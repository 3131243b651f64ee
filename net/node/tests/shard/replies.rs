//! A shard's replies, copied out of their frames.

use forebay_core::admission::Report;
use forebay_core::digest::Digest;
use forebay_core::item::{Item, ItemRef};
use forebay_core::message::transact::{ArchivedTransactReply, TransactReply};
use forebay_core::message::{
    ArchivedAdminReply, ArchivedBatchGetReply, ArchivedBatchWriteReply, ArchivedChangeReply,
    ArchivedDescribeNodeReply, ArchivedErrorReply, ArchivedFeedReply, ArchivedGetReply,
    ArchivedGrantsReply, ArchivedListTablesReply, ArchivedNotLeaderReply, ArchivedPageReply,
    ArchivedRoutesReply, ArchivedTableReply, ArchivedWriteReply, ChangeReply, Envelope, ErrorCode,
    FeedReply, Kind,
};
use forebay_core::table::TableDescription;
use forebay_net::frame::Frame;

/// A reply, copied out of its frame.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Written(Option<Item>),
    Item(Option<Item>),
    Page(Page),
    /// The count and the item bytes of a page with a budget.
    Counted(u32, u64),
    /// The count and the digest of a page for a restore.
    Digest(u32, Digest),
    Items(Vec<Got>),
    Outcomes(Vec<u16>),
    Table(Box<TableDescription>),
    Names(Vec<String>, bool),
    Node(Vec<(u16, u16)>),
    Routes(Routes),
    Feed(Box<FeedReply>),
    Change(Box<ChangeReply>),
    Transact(Box<TransactReply>),
    Settings,
    /// JSON.
    Admin(Vec<u8>),
    /// What is wanted of tables, and how many shards there are.
    Reports(Vec<Report>, usize),
    Error(Refused),
}

/// What is new in a list of what the shard leads.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Routes {
    pub(crate) list: u64,
    pub(crate) after: u64,
    pub(crate) upto: u64,
    pub(crate) count: u64,
    pub(crate) digest: u64,
    pub(crate) is_all: bool,
    pub(crate) changes: Vec<(u64, Vec<u8>)>,
    pub(crate) shards: usize,
}

/// One element of a BatchGet.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Got {
    Item(Item),
    Absent,
    NotRead,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Page {
    pub(crate) items: Vec<Item>,
    pub(crate) scanned: u32,
    pub(crate) resume: Option<Vec<u8>>,
    pub(crate) next_hash: Option<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Refused {
    pub(crate) code: ErrorCode,
    pub(crate) retry_after_micros: u64,
    pub(crate) message: String,
    pub(crate) item: Option<Item>,
}

impl Reply {
    pub(crate) fn code(&self) -> Option<ErrorCode> {
        match self {
            Reply::Error(refused) => Some(refused.code),
            _ => None,
        }
    }

    pub(crate) fn page(self) -> Page {
        match self {
            Reply::Page(page) => page,
            other => panic!("not a page: {other:?}"),
        }
    }

    pub(crate) fn item(self) -> Option<Item> {
        match self {
            Reply::Item(item) => item,
            other => panic!("not an item: {other:?}"),
        }
    }

    pub(crate) fn table(self) -> TableDescription {
        match self {
            Reply::Table(table) => *table,
            other => panic!("not a table: {other:?}"),
        }
    }
}

fn item_of(bytes: &[u8]) -> Item {
    Item::from(ItemRef::validate(bytes).expect("replies hold valid items"))
}

pub(crate) fn lengths(bytes: &[u8]) -> Vec<Got> {
    let (mut rest, mut items) = (bytes, Vec::new());
    while !rest.is_empty() {
        let (length, after) = rest.split_at(4);
        let length = u32::from_le_bytes(length.try_into().expect("four bytes"));
        if length == 0 || length == u32::MAX {
            items.push(if length == 0 { Got::Absent } else { Got::NotRead });
            rest = after;
        } else {
            items.push(Got::Item(item_of(&after[..length as usize])));
            rest = &after[length as usize..];
        }
    }
    items
}

pub(crate) fn decode(frame: Frame<'_>, envelope: &Envelope<'_>) -> Reply {
    let kind = Kind::from_wire(frame.kind).expect("a known kind");
    macro_rules! read {
        ($type:ty) => {
            frame.message::<$type>().expect("replies are valid archives")
        };
    }
    match kind {
        Kind::WriteReply => {
            let reply = read!(ArchivedWriteReply<'_>);
            Reply::Written(reply.attributes.as_ref().map(|bytes| item_of(bytes.get())))
        }
        Kind::GetReply => {
            let reply = read!(ArchivedGetReply<'_>);
            Reply::Item(reply.item.as_ref().map(|bytes| item_of(bytes.get())))
        }
        Kind::PageReply if let Some(bytes) = envelope.bytes_read => {
            let page = frame.message::<ArchivedPageReply<'_>>().expect("a page");
            Reply::Counted(page.count.to_native(), bytes)
        }
        Kind::PageReply => {
            let reply = read!(ArchivedPageReply<'_>);
            // No item of these tests makes a page of 16 bytes.
            if let Ok(digest) = reply.items.get().try_into() {
                return Reply::Digest(reply.count.to_native(), Digest::from_bytes(digest));
            }
            let items: Vec<Item> = lengths(reply.items.get())
                .into_iter()
                .map(|got| match got {
                    Got::Item(item) => item,
                    other => panic!("a page holds items only, not {other:?}"),
                })
                .collect();
            assert_eq!(items.len(), reply.count.to_native() as usize);
            Reply::Page(Page {
                items,
                scanned: reply.scanned_count.to_native(),
                resume: reply.resume.as_ref().map(|key| key.get().to_vec()),
                next_hash: reply.next_hash.as_ref().map(|hash| hash.to_native()),
            })
        }
        Kind::BatchGetReply => Reply::Items(lengths(read!(ArchivedBatchGetReply<'_>).items.get())),
        Kind::BatchWriteReply => {
            let reply = read!(ArchivedBatchWriteReply);
            Reply::Outcomes(reply.outcomes.iter().map(|code| code.to_native()).collect())
        }
        Kind::TableReply => {
            let item = ItemRef::validate(read!(ArchivedTableReply<'_>).description.get());
            let table = TableDescription::from_item(item.expect("an item"));
            Reply::Table(Box::new(table.expect("a description")))
        }
        Kind::ListTablesReply => {
            let reply = read!(ArchivedListTablesReply);
            let names = reply.names.iter().map(|name| name.as_str().to_owned()).collect();
            Reply::Names(names, reply.more)
        }
        Kind::DescribeNodeReply => {
            let reply = read!(ArchivedDescribeNodeReply);
            let shards = reply.shards.iter();
            Reply::Node(shards.map(|s| (s.shard.to_native(), s.port.to_native())).collect())
        }
        Kind::RoutesReply => {
            let reply = read!(ArchivedRoutesReply<'_>);
            let changes = reply.changes.iter();
            Reply::Routes(Routes {
                list: reply.list.to_native(),
                after: reply.after.to_native(),
                upto: reply.upto.to_native(),
                count: reply.count.to_native(),
                digest: reply.digest.to_native(),
                is_all: reply.is_all,
                changes: changes.map(|to| (to.id.to_native(), to.record.to_vec())).collect(),
                shards: reply.shards.len(),
            })
        }
        Kind::GrantsReply => {
            let reply = read!(ArchivedGrantsReply);
            let reports = reply.reports.iter().map(|report| report.to_report()).collect();
            Reply::Reports(reports, reply.shards.len())
        }
        Kind::FeedReply => {
            let reply =
                rkyv::deserialize::<FeedReply, rkyv::rancor::Failure>(read!(ArchivedFeedReply));
            Reply::Feed(Box::new(reply.expect("a reply")))
        }
        Kind::ChangeReply => {
            let reply = rkyv::deserialize::<_, rkyv::rancor::Failure>(read!(ArchivedChangeReply));
            Reply::Change(Box::new(reply.expect("a reply")))
        }
        Kind::TransactReply => {
            let reply = rkyv::deserialize::<_, rkyv::rancor::Failure>(read!(ArchivedTransactReply));
            Reply::Transact(Box::new(reply.expect("a reply")))
        }
        Kind::SettingsReply => Reply::Settings,
        Kind::AdminReply => Reply::Admin(read!(ArchivedAdminReply<'_>).answer.to_vec()),
        Kind::NotLeaderReply => {
            let reply = read!(ArchivedNotLeaderReply);
            Reply::Error(Refused {
                code: ErrorCode::NotLeader,
                retry_after_micros: reply.retry_after_micros.to_native(),
                message: String::new(),
                item: None,
            })
        }
        Kind::ErrorReply => {
            let reply = read!(ArchivedErrorReply<'_>);
            Reply::Error(Refused {
                code: ErrorCode::from_wire(reply.code.to_native()).expect("a known code"),
                retry_after_micros: reply.retry_after_micros.to_native(),
                message: reply.message.get().to_owned(),
                item: reply.item.as_ref().map(|bytes| item_of(bytes.get())),
            })
        }
        request => panic!("a shard sent a {request:?}"),
    }
}
