//! The table of admin operations. The `match` expressions have no wildcard arm for commands, so a new command does not
//! compile until it has a row.

use forebay_core::archive::PlanCommand;
use forebay_dynamodb::auth::AccessCommand as Acc;
use forebay_dynamodb::backup::BackupAction as Bak;
use forebay_dynamodb::rollback::RollbackAction as Roll;
use forebay_dynamodb::transfer::{Direction, TransferAction};

use super::{AdminAnswer, AdminCommand, HoldCommand, KeyCommand, SECRETS_DENIED};
use super::{ArchiveCommand as Arch, RegionCommand as Reg, RestoreCommand as Res};
use crate::audit::AuditCommand;
use crate::cluster::{LeadershipChange, SettingsChange};
use crate::quotas::QuotaCommand;
use crate::recover::{RecoverCommand as Rec, RecoverStep};
use crate::rights::{Limit, RightsCommand};
use Right::{Operator, Region};

/// The properties of one kind of admin command: its required right, responses and auditing.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The certificates that may send the command.
    pub right: Right,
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
const KEY_USES: Right = Right::Node("only routers report the use of keys");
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
    ($right:ident, [$($answer:ident)|*], $recorded:ident $($action:literal)?) => {
        Operation {
            right: $right,
            responds_with: |it| matches!(it, AdminAnswer::Refused(_) $(| AdminAnswer::$answer { .. })*),
            recorded: Recorded::$recorded,
            action: concat!($($action)?),
        }
    };
}

impl AdminCommand {
    /// Returns the command's row in the table: the required right, the possible responses, when the audit log records
    /// the command, and under which name.
    #[must_use]
    #[rustfmt::skip]
    pub fn operation(&self) -> Operation {
        use AdminCommand::*;
        match self {
            Describe                                 => row!(Region,   [Node],     Never),
            Init(_)                                  => row!(Operator, [Accepted], Always "InitCluster"),
            Join { .. }                              => row!(Operator, [Accepted], Change "JoinNode"),
            Joined(_) | Gone(_)                      => row!(Operator, [Accepted], Never),
            Supersede(_)                             => row!(RECOVERY, [Accepted], Never),
            Forget { .. }                            => row!(Operator, [Accepted], Change "ForgetNode"),
            Drain { cancel: false, .. }              => row!(Operator, [Accepted], Change "DrainNode"),
            Drain { cancel: true, .. }               => row!(Operator, [Accepted], Change "CancelDrain"),
            DrainShards { keeps: Some(_), .. }       => row!(Operator, [Accepted], Change "DrainNode"),
            DrainShards { keeps: None, .. }          => row!(Operator, [Accepted], Change "CancelDrain"),
            Maintenance { .. }                       => row!(Operator, [Accepted], Change "SetMaintenance"),
            Leadership(LeadershipChange::Lease(_))   => row!(Operator, [Accepted], Change "SetLease"),
            Leadership(_)                            => row!(Operator, [Accepted], Change "SetLeadingZones"),
            Settings(SettingsChange::Set(..))        => row!(Operator, [Accepted], Change "SetSetting"),
            Settings(SettingsChange::Adopt(_))       => row!(Operator, [Accepted], Routine "AdoptSettings"),
            FinishUpgrade                            => row!(Operator, [Accepted], Always "FinishUpgrade"),
            EndPlainText                             => row!(Operator, [Accepted], Change "EndPlainText"),
            Groups                                   => row!(Operator, [Groups],   Never),
            GroupsFrom(_)                            => row!(Operator, [GroupsPage], Never),
            Routes { .. }                            => row!(Operator, [Routes],   Never),
            Moves                                    => row!(Operator, [Moves],    Never),
            Load                                     => row!(Operator, [Load],     Never),
            Jobs                                     => row!(Operator, [Jobs],     Never),
            Heat { .. }                              => row!(Operator, [Heat],     Never),
            Unreachable { .. }                       => row!(Operator, [Running],  Never),
            Table { capacity: None, .. }             => row!(Operator, [Table],    Never),
            Table { capacity: Some(_), .. }          => row!(Operator, [Table],    Change "SetCapacity"),
            Quotas(QuotaCommand::List)               => row!(Operator, [Quotas],   Never),
            Quotas(QuotaCommand::Set(_))             => row!(Operator, [Accepted], Change "SetQuota"),
            Quotas(QuotaCommand::Remove(_))          => row!(Operator, [Accepted], Change "RemoveQuota"),
            ReplaceTransactions                      => row!(Operator, [Accepted], Change "DeleteTable"),
            Time { accept: false }                   => row!(Operator, [Time],     Never),
            Time { accept: true }                    => row!(Operator, [Time],     Always "AcceptTime"),
            MoveLeader { .. }                        => row!(Operator, [Accepted], Always "MoveLeader"),
            Split { .. }                             => row!(Operator, [Accepted], Always "SplitPartition"),
            Keys(KeyCommand::Create(_))              => row!(Operator, [Accepted], Change "CreateKey"),
            Keys(KeyCommand::Revoke { .. })          => row!(Operator, [Accepted], Change "RevokeKey"),
            Keys(KeyCommand::SetRetryIds { .. })     => row!(Operator, [Accepted], Change "UpdateKey"),
            Keys(KeyCommand::List)                   => row!(Operator, [KeyInfos], Never),
            Keys(KeyCommand::LastUses)               => row!(Operator, [LastUses], Never),
            Keys(KeyCommand::Used(_))                => row!(KEY_USES, [Accepted], Never),
            Keys(KeyCommand::Fetch { .. })           => row!(SECRETS,  [Keys | Access], Never),
            Access(command) => match **command {
                Acc::List(_) | Acc::Sources
                | Acc::GetResourcePolicy(_)          => row!(Operator, [Access],   Never),
                Acc::CreateKey(..)                   => row!(Operator, [Accepted], Change "CreateKey"),
                Acc::PutPolicy { .. }                => row!(Operator, [Accepted], Change "PutPolicy"),
                Acc::PutRole { .. }                  => row!(Operator, [Accepted], Change "PutRole"),
                Acc::PutIssuer(_)                    => row!(Operator, [Accepted], Change "PutIssuer"),
                Acc::RefreshIssuer(_)                => row!(Operator, [Accepted], Routine "RefreshIssuer"),
                Acc::Grant { .. }                    => row!(Operator, [Accepted], Change "ChangeGrants"),
                Acc::Delete(_)                       => row!(Operator, [Accepted], Change "DeleteAccessEntry"),
                Acc::OfferSessionKey(_)              => row!(Operator, [Accepted], Routine "RotateSessionKey"),
                Acc::Restore(_)                      => row!(Operator, [Accepted], Change "RestoreAccessEntry"),
                Acc::PutResourcePolicy { .. }        => row!(Operator, [Access],   Change "PutResourcePolicy"),
                Acc::DeleteResourcePolicy { .. }     => row!(Operator, [Access],   Change "DeleteResourcePolicy"),
            },
            Audit(AuditCommand::Read { .. })         => row!(Operator, [Audit],    Never),
            Audit(AuditCommand::Report(_))           => row!(DENIALS,  [Accepted], Never),
            Rights(RightsCommand::List)              => row!(Operator, [Rights],   Never),
            Rights(RightsCommand::Poll(_))           => row!(Operator, [Rights | Accepted], Never),
            Rights(RightsCommand::Report)            => row!(Operator, [Enforcement], Never),
            Rights(RightsCommand::ServeAlone(true))  => row!(Operator, [Accepted], Always "ServeAlone"),
            Rights(RightsCommand::ServeAlone(false)) => row!(Operator, [Accepted], Always "CancelServeAlone"),
            Rights(RightsCommand::Set { limit, .. }) => match limit {
                Some(Limit::Restricted(_))           => row!(Operator, [Accepted], Change "RestrictCertificate"),
                Some(Limit::Revoked)                 => row!(Operator, [Accepted], Change "RevokeCertificate"),
                None                                 => row!(Operator, [Accepted], Change "UnrestrictCertificate"),
            },
            Regions(command) => match **command {
                Reg::Name(_)                         => row!(Operator, [Regions],  Change "NameRegion"),
                Reg::Add(..)                         => row!(Operator, [Regions],  Change "AddRegion"),
                Reg::Remove(_)                       => row!(Operator, [Regions],  Change "RemoveRegion"),
                Reg::DeleteRemoved(_)                => row!(Operator, [Regions],  Change "SetRemovedReplicas"),
                Reg::List                            => row!(Operator, [Regions],  Never),
                Reg::Fetch                           => row!(SECRETS,  [Regions],  Never),
                Reg::Update { .. }                   => row!(SECRETS,  [Regions],  Routine "UpdatePairing"),
                Reg::Issued(_)                       => row!(Region,   [Regions],  Never),
            },
            Archive(command) => match **command {
                Arch::Start { .. }                   => row!(Operator, [Archive],  Routine "StartArchive"),
                Arch::Stop                           => row!(Operator, [Archive],  Change "StopArchive"),
                Arch::Table { .. }                   => row!(Operator, [Archive],  Change "UpdateTable"),
                Arch::Adopt { .. }                   => row!(Operator, [Archive],  Change "AdoptFolder"),
                Arch::Fork { .. }                    => row!(Operator, [Archive],  Routine "ForkArchive"),
                Arch::Claim { .. }                   => row!(Operator, [Archive],  Never),
                // The periodic report of a node's archiver can change the cluster's state, and then needs an audit
                // record. The report can shorten the archive's retention, activate a new encryption key, or show that
                // the node runs on copied files.
                Arch::Report(_)                      => row!(Operator, [Archive],  Routine "FollowNode"),
                Arch::Flushed { .. }                 => row!(Operator, [Archive],  Manual "DiscardUnarchived"),
                Arch::Remember { .. }                => row!(Operator, [Archive],  Manual "ForgetArchived"),
                Arch::Describe | Arch::Board(_) | Arch::AwaitDeletion { .. } | Arch::Definitions { .. }
                | Arch::Holds(HoldCommand::List(_))  => row!(Operator, [Archive],  Never),
                Arch::Holds(_)                       => row!(Operator, [Archive],  Manual "ChangeHold"),
                Arch::Plans(PlanCommand::List)       => row!(Operator, [Archive],  Never),
                Arch::Plans(PlanCommand::Put(_))     => row!(Operator, [Archive],  Change "PutBackupPlan"),
                Arch::Plans(PlanCommand::Delete(_))  => row!(Operator, [Archive],  Change "DeleteBackupPlan"),
            },
            Restore(command) => match **command {
                // `Create` and `Describe` list no response, because they respond with a `TableReply` instead of an
                // `AdminAnswer`.
                Res::Create { .. }                   => row!(Operator, [],         Change "CreateTable"),
                Res::Describe { .. }                 => row!(Operator, [],         Never),
                Res::Store { job: None, .. }         => row!(Operator, [Restore],  Routine "OpenTable"),
                Res::Store { .. } | Res::Read { .. } | Res::Respond { .. }
                | Res::List | Res::Poll              => row!(Operator, [Restore],  Never),
            },
            Recover(command) => match **command {
                Rec::Step(_, RecoverStep::Audit(..)) => row!(Operator, [Recover],  Always "Recover"),
                Rec::Step(..) | Rec::Bar { .. }      => row!(Operator, [Recover],  Never),
                Rec::Count | Rec::Survey(_) | Rec::Definitions(_) | Rec::Inspect(_)
                | Rec::HasRecord(..) | Rec::Read(..) => row!(Operator, [Recover],  Never),
            },
            Backup(call) => match &call.action {
                Bak::Create(_)                       => row!(Operator, [Backup],   Always "CreateBackup"),
                Bak::Delete(_)                       => row!(Operator, [Backup],   Always "DeleteBackup"),
                Bak::Restore { .. }                  => row!(Operator, [Backup],   Always "RestoreTable"),
                Bak::DeleteRun(_)                    => row!(Operator, [Backup],   Always "DeleteBackupRun"),
                Bak::Rollback(Roll::Begin(it))
                    if !it.is_preview                => row!(Operator, [Backup],   Always "RollBackTable"),
                Bak::Rollback(Roll::Cancel(_))       => row!(Operator, [Backup],   Always "CancelRollback"),
                Bak::Rollback(Roll::Begin(_) | Roll::Describe(_))
                | Bak::ListRuns { .. }               => row!(Operator, [Backup],   Never),
                Bak::Window | Bak::Enable | Bak::Describe(_)
                | Bak::List { .. }                   => row!(Operator, [Backup],   Never),
                Bak::Transfer(direction, action) => of_transfer(*direction, action),
            },
        }
    }
}

#[rustfmt::skip]
fn of_transfer(direction: Direction, action: &TransferAction) -> Operation {
    use TransferAction::*;
    match (direction, action) {
        (Direction::Export, Begin { .. })            => row!(Operator, [Backup],   Always "ExportTable"),
        (Direction::Import, Begin { .. })            => row!(Operator, [Backup],   Always "ImportTable"),
        (_, Cancel(_))                               => row!(Operator, [Backup],   Always "CancelExport"),
        (_, Describe(_) | Inspect(_) | List { .. })  => row!(Operator, [Backup],   Never),
        (_, Gated(inner))                            => of_transfer(direction, inner),
    }
}
