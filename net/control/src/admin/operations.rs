//! The table of admin operations. The `match` expressions have no wildcard arm for commands, so a new command does not
//! compile until it has a row.

use forebay_core::version::ClusterVersion;
use forebay_dynamodb::auth::AccessCommand as Acc;
use forebay_dynamodb::backup::BackupAction as Bak;
use forebay_dynamodb::transfer::{Direction, TransferAction};

use super::{AdminAnswer, AdminCommand, HoldCommand, KeyCommand, SECRETS_DENIED};
use super::{ArchiveCommand as Arch, RegionCommand as Reg, RestoreCommand as Res};
use crate::audit::AuditCommand;
use crate::cluster::LeadershipChange;
use crate::recover::{RecoverCommand as Rec, RecoverStep};
use crate::rights::{Limit, RightsCommand};
use Right::{Operator, Region};

/// The properties of one kind of admin command: its required right, version, responses and auditing.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The certificates that may send the command.
    pub right: Right,
    /// The first cluster version at which the command can change anything. This table does not enforce the version: the
    /// command's handler or the system group's state machine does. Released binaries already return a different error
    /// for each command if the cluster version is too old, and a single check based on this table would change those
    /// errors.
    pub since: ClusterVersion,
    /// A function that returns whether a response is a possible one for this command.
    pub responds_with: fn(&AdminAnswer) -> bool,
    /// When the audit log records the command.
    pub recorded: Recorded,
    /// The command's name in the audit log.
    pub action: &'static str,
}

/// The class of certificates that may send a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// The certificates of other regions, of operators and of nodes.
    Region,
    /// The certificates of operators and of nodes.
    Operator,
    /// Only the certificates of nodes. The string is the error message for an operator who sends the command.
    Node(&'static str),
}

const SECRETS: Right = Right::Node(SECRETS_DENIED);
const DENIALS: Right = Right::Node("only routers report denials");
const RECOVERY: Right = Right::Node("only a node's certificate may report a recovery");

/// When the audit log records a request. A denied request is always recorded, whichever variant its command has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recorded {
    /// Not recorded.
    Never,
    /// Recorded only if the request writes an item of the system group. This variant is for requests that nodes send
    /// periodically, and that usually change nothing.
    Routine,
    /// Recorded if the request writes an item of the system group, or fails.
    Change,
    /// Recorded even if the request writes no item of the system group. This variant is for requests that change
    /// something else.
    Always,
    /// Recorded like `Always`, unless a node has sent the request.
    Manual,
}

macro_rules! row {
    ($right:ident, $since:ident, [$($answer:ident)|*], $recorded:ident $($action:literal)?) => {
        Operation {
            right: $right,
            since: ClusterVersion::$since,
            responds_with: |it| matches!(it, AdminAnswer::Refused(_) $(| AdminAnswer::$answer { .. })*),
            recorded: Recorded::$recorded,
            action: concat!($($action)?),
        }
    };
}

impl AdminCommand {
    /// Returns the command's row in the table: the required right, the minimum cluster version, the possible responses,
    /// when the audit log records the command, and under which name.
    #[must_use]
    #[rustfmt::skip]
    pub fn operation(&self) -> Operation {
        use AdminCommand::*;
        match self {
            Describe                                 => row!(Region,   FIRST,            [Node],     Never),
            Init(_)                                  => row!(Operator, FIRST,            [Accepted], Always "InitCluster"),
            Join { .. }                              => row!(Operator, FIRST,            [Accepted], Change "JoinNode"),
            Joined(_) | Gone(_)                      => row!(Operator, FIRST,            [Accepted], Never),
            Supersede(_)                             => row!(RECOVERY, FIRST,            [Accepted], Never),
            Forget { .. }                            => row!(Operator, FIRST,            [Accepted], Change "ForgetNode"),
            Drain { cancel: false, .. }              => row!(Operator, MOVES,            [Accepted], Change "DrainNode"),
            Drain { cancel: true, .. }               => row!(Operator, MOVES,            [Accepted], Change "CancelDrain"),
            DrainShards { keeps: Some(_), .. }       => row!(Operator, SHARD_MOVES,      [Accepted], Change "DrainNode"),
            DrainShards { keeps: None, .. }          => row!(Operator, SHARD_MOVES,      [Accepted], Change "CancelDrain"),
            Maintenance { .. }                       => row!(Operator, MAINTENANCE,      [Accepted], Change "SetMaintenance"),
            Leadership(LeadershipChange::Lease(_))   => row!(Operator, LEADERSHIP,       [Accepted], Change "SetLease"),
            Leadership(_)                            => row!(Operator, LEADERSHIP,       [Accepted], Change "SetLeadingZones"),
            // This row is `Always` instead of `Change`. `Change` stores the audit record together with the command's
            // write. But the upgrade's write may be logged while the active cluster version is still too old to have an
            // audit log.
            FinishUpgrade                            => row!(Operator, FIRST,            [Accepted], Always "FinishUpgrade"),
            EndPlainText                             => row!(Operator, FIRST,            [Accepted], Change "EndPlainText"),
            Groups                                   => row!(Operator, FIRST,            [Groups],   Never),
            GroupsFrom(_)                            => row!(Operator, FIRST,            [GroupsPage], Never),
            Routes { .. }                            => row!(Operator, FIRST,            [Routes],   Never),
            Moves                                    => row!(Operator, FIRST,            [Moves],    Never),
            Load                                     => row!(Operator, FIRST,            [Load],     Never),
            Jobs                                     => row!(Operator, FIRST,            [Jobs],     Never),
            Heat { .. }                              => row!(Operator, FIRST,            [Heat],     Never),
            Unreachable { .. }                       => row!(Operator, FIRST,            [Running],  Never),
            Table { capacity: None, .. }             => row!(Operator, FIRST,            [Table],    Never),
            Table { capacity: Some(_), .. }          => row!(Operator, SPLITS,           [Table],    Change "SetCapacity"),
            ReplaceTransactions                      => row!(Operator, HOME_DRAINS,      [Accepted], Change "DeleteTable"),
            MoveLeader { .. }                        => row!(Operator, FIRST,            [Accepted], Always "MoveLeader"),
            Split { .. }                             => row!(Operator, SPLITS,           [Accepted], Always "SplitPartition"),
            Keys(KeyCommand::Create(_))              => row!(Operator, ACCESS_KEYS,      [Accepted], Change "CreateKey"),
            Keys(KeyCommand::Revoke { .. })          => row!(Operator, FIRST,            [Accepted], Change "RevokeKey"),
            Keys(KeyCommand::SetRetryIds { .. })     => row!(Operator, RETRY_IDS,        [Accepted], Change "UpdateKey"),
            Keys(KeyCommand::List)                   => row!(Operator, FIRST,            [KeyInfos], Never),
            Keys(KeyCommand::Fetch { .. })           => row!(SECRETS,  FIRST,            [Keys | Access], Never),
            Access(command) => match **command {
                Acc::List(_) | Acc::Sources
                | Acc::GetResourcePolicy(_)          => row!(Operator, FIRST,            [Access],   Never),
                Acc::CreateKey(..)                   => row!(Operator, POLICIES,         [Accepted], Change "CreateKey"),
                Acc::PutPolicy { .. }                => row!(Operator, POLICIES,         [Accepted], Change "PutPolicy"),
                Acc::PutRole { .. }                  => row!(Operator, POLICIES,         [Accepted], Change "PutRole"),
                Acc::PutIssuer(_)                    => row!(Operator, POLICIES,         [Accepted], Change "PutIssuer"),
                Acc::RefreshIssuer(_)                => row!(Operator, POLICIES,         [Accepted], Routine "RefreshIssuer"),
                Acc::Grant { .. }                    => row!(Operator, POLICIES,         [Accepted], Change "ChangeGrants"),
                Acc::Delete(_)                       => row!(Operator, POLICIES,         [Accepted], Change "DeleteAccessEntry"),
                Acc::OfferSessionKey(_)              => row!(Operator, POLICIES,         [Accepted], Routine "RotateSessionKey"),
                Acc::Restore(_)                      => row!(Operator, POLICIES,         [Accepted], Change "RestoreAccessEntry"),
                Acc::PutResourcePolicy { .. }        => row!(Operator, POLICIES,         [Access],   Change "PutResourcePolicy"),
                Acc::DeleteResourcePolicy { .. }     => row!(Operator, POLICIES,         [Access],   Change "DeleteResourcePolicy"),
            },
            Audit(AuditCommand::Read { .. })         => row!(Operator, FIRST,            [Audit],    Never),
            Audit(AuditCommand::Report(_))           => row!(DENIALS,  FIRST,            [Accepted], Never),
            Rights(RightsCommand::List)              => row!(Operator, FIRST,            [Rights],   Never),
            Rights(RightsCommand::Poll(_))           => row!(Operator, FIRST,            [Rights | Accepted], Never),
            Rights(RightsCommand::Set { limit, .. }) => match limit {
                Some(Limit::Restricted(_))           => row!(Operator, AUDIT,            [Accepted], Change "RestrictCertificate"),
                Some(Limit::Revoked)                 => row!(Operator, AUDIT,            [Accepted], Change "RevokeCertificate"),
                None                                 => row!(Operator, AUDIT,            [Accepted], Change "UnrestrictCertificate"),
            },
            Regions(command) => match **command {
                Reg::Name(_)                         => row!(Operator, GLOBAL_TABLES,    [Regions],  Change "NameRegion"),
                Reg::Add(..)                         => row!(Operator, GLOBAL_TABLES,    [Regions],  Change "AddRegion"),
                Reg::Remove(_)                       => row!(Operator, GLOBAL_TABLES,    [Regions],  Change "RemoveRegion"),
                Reg::DeleteRemoved(_)                => row!(Operator, REPLICA_DELETION, [Regions],  Change "SetRemovedReplicas"),
                Reg::List                            => row!(Operator, FIRST,            [Regions],  Never),
                Reg::Fetch                           => row!(SECRETS,  FIRST,            [Regions],  Never),
                Reg::Update { .. }                   => row!(SECRETS,  PAIRING_UPDATES,  [Regions],  Routine "UpdatePairing"),
                Reg::Issued(_)                       => row!(Region,   FIRST,            [Regions],  Never),
            },
            Archive(command) => match **command {
                Arch::Start { .. }                   => row!(Operator, FEEDS,            [Archive],  Routine "StartArchive"),
                Arch::Stop                           => row!(Operator, FIRST,            [Archive],  Change "StopArchive"),
                Arch::Table { .. }                   => row!(Operator, FEEDS,            [Archive],  Change "UpdateTable"),
                Arch::Adopt { .. }                   => row!(Operator, FIRST,            [Archive],  Change "AdoptFolder"),
                Arch::Fork { .. }                    => row!(Operator, COMPLETENESS,     [Archive],  Routine "ForkArchive"),
                Arch::Claim { .. }                   => row!(Operator, COMPLETENESS,     [Archive],  Never),
                // The periodic report of a node's archiver can change the cluster's state, and then needs an audit
                // record. The report can shorten the archive's retention, activate a new encryption key, or show that
                // the node runs on copied files.
                Arch::Report(_)                      => row!(Operator, FIRST,            [Archive],  Routine "FollowNode"),
                Arch::Flushed { .. }                 => row!(Operator, FIRST,            [Archive],  Manual "DiscardUnarchived"),
                Arch::Remember { .. }                => row!(Operator, RANGES,           [Archive],  Manual "ForgetArchived"),
                Arch::Describe | Arch::Board(_) | Arch::AwaitDeletion { .. } | Arch::Definitions { .. }
                | Arch::Holds(HoldCommand::List(_))  => row!(Operator, FIRST,            [Archive],  Never),
                Arch::Holds(_)                       => row!(Operator, FIRST,            [Archive],  Manual "ChangeHold"),
            },
            Restore(command) => match **command {
                // `Create` and `Describe` list no response, because they respond with a `TableReply` instead of an
                // `AdminAnswer`.
                Res::Create { .. }                   => row!(Operator, FEEDS,            [],         Change "CreateTable"),
                Res::Describe { .. }                 => row!(Operator, FIRST,            [],         Never),
                Res::Store { job: None, .. }         => row!(Operator, FIRST,            [Restore],  Routine "OpenTable"),
                Res::Store { .. } | Res::Read { .. } | Res::Respond { .. }
                | Res::List | Res::Poll              => row!(Operator, FIRST,            [Restore],  Never),
            },
            Recover(command) => match **command {
                Rec::Step(_, RecoverStep::Audit(..)) => row!(Operator, FORCED_RECOVERY,  [Recover],  Always "Recover"),
                Rec::Step(..) | Rec::Bar { .. }      => row!(Operator, FORCED_RECOVERY,  [Recover],  Never),
                Rec::Count | Rec::Survey(_) | Rec::Definitions(_) | Rec::Inspect(_)
                | Rec::HasRecord(..) | Rec::Read(..) => row!(Operator, FIRST,            [Recover],  Never),
            },
            Backup(call) => match &call.action {
                Bak::Create(_)                       => row!(Operator, FIRST,            [Backup],   Always "CreateBackup"),
                Bak::Delete(_)                       => row!(Operator, FIRST,            [Backup],   Always "DeleteBackup"),
                Bak::Restore { .. }                  => row!(Operator, FIRST,            [Backup],   Always "RestoreTable"),
                Bak::Window | Bak::Enable | Bak::Describe(_)
                | Bak::List { .. }                   => row!(Operator, FIRST,            [Backup],   Never),
                Bak::Transfer(direction, action) => of_transfer(*direction, action),
            },
        }
    }
}

#[rustfmt::skip]
fn of_transfer(direction: Direction, action: &TransferAction) -> Operation {
    use TransferAction::*;
    match (direction, action) {
        (Direction::Export, Begin { .. })            => row!(Operator, TRANSFERS,        [Backup],   Always "ExportTable"),
        (Direction::Import, Begin { .. })            => row!(Operator, TRANSFERS,        [Backup],   Always "ImportTable"),
        (_, Cancel(_))                               => row!(Operator, TRANSFERS,        [Backup],   Always "CancelExport"),
        (_, Describe(_) | Inspect(_) | List { .. })  => row!(Operator, TRANSFERS,        [Backup],   Never),
        (_, Gated(inner)) => Operation { since: ClusterVersion::TRANSFER_FORMATS, ..of_transfer(direction, inner) },
    }
}
