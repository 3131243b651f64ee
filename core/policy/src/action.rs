//! The actions of DynamoDB and STS, as AWS's service authorization reference names them.

use std::fmt;

use crate::is_other_service;
use crate::pattern::Pattern;

macro_rules! actions {
    ($($dynamodb:ident)* ; $($sts:ident)*) => {
        /// An action that a policy can name. Forebay serves no operation for some of them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Action {
            $($dynamodb,)*
            $($sts,)*
        }

        impl Action {
            /// Every action.
            pub const ALL: &[Action] = &[$(Action::$dynamodb,)* $(Action::$sts,)*];

            /// The action with exactly this name, which has no service prefix.
            #[must_use]
            pub fn named(name: &str) -> Option<Action> {
                match name {
                    $(stringify!($dynamodb) => Some(Action::$dynamodb),)*
                    $(stringify!($sts) => Some(Action::$sts),)*
                    _ => None,
                }
            }

            pub(crate) fn is_sts(self) -> bool {
                matches!(self, $(Action::$sts)|*)
            }
        }
    };
}

actions! {
    AssociateTableReplica BatchGetItem BatchWriteItem ConditionCheckItem CreateBackup CreateGlobalTable
    CreateGlobalTableWitness CreateTable CreateTableReplica DeleteBackup DeleteGlobalTableWitness DeleteItem
    DeleteResourcePolicy DeleteTable DeleteTableReplica DescribeBackup DescribeContinuousBackups
    DescribeContributorInsights DescribeEndpoints DescribeExport DescribeGlobalTable DescribeGlobalTableSettings
    DescribeImport DescribeKinesisStreamingDestination DescribeLimits DescribeReservedCapacity
    DescribeReservedCapacityOfferings DescribeStream DescribeTable DescribeTableReplicaAutoScaling
    DescribeTimeToLive DisableKinesisStreamingDestination EnableKinesisStreamingDestination
    ExportTableToPointInTime GetAbacStatus GetItem GetRecords GetResourcePolicy GetShardIterator ImportTable
    InjectError ListBackups ListContributorInsights ListExports ListGlobalTables ListImports ListStreams
    ListTables ListTagsOfResource PartiQLDelete PartiQLInsert PartiQLSelect PartiQLUpdate
    PurchaseReservedCapacityOfferings PutItem PutResourcePolicy Query ReadDataForReplication ReplicateSettings
    RestoreTableFromAwsBackup RestoreTableFromBackup RestoreTableToPointInTime Scan SearchVectors
    StartAwsBackupJob TagResource UntagResource UpdateAbacStatus UpdateContinuousBackups
    UpdateContributorInsights UpdateGlobalTable UpdateGlobalTableSettings UpdateGlobalTableVersion UpdateItem
    UpdateKinesisStreamingDestination UpdateTable UpdateTableReplicaAutoScaling UpdateTimeToLive
    WriteDataForReplication;
    AssumeRole AssumeRoleWithWebIdentity GetCallerIdentity SetSourceIdentity TagSession
}

/// As in `dynamodb:GetItem`.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{self:?}", if self.is_sts() { "sts" } else { "dynamodb" })
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Actions(pub(crate) u128);

const _: () = assert!(Action::ALL.len() <= 128);

impl Actions {
    /// The actions that a pattern such as `dynamodb:Get*` matches. The set is empty for another service's.
    pub(crate) fn parse(text: &str) -> Result<Actions, String> {
        let lower = text.to_ascii_lowercase();
        let service = lower.split_once(':').map_or("", |it| it.0);
        if is_other_service(service) {
            return Ok(Actions(0));
        }
        if lower != "*" && !["dynamodb", "sts"].contains(&service) {
            return Err(format!("{text} is no action of dynamodb, sts or another known service"));
        }
        let pattern = Pattern::without_variables(&lower);
        let matches = |it: &&Action| pattern.matches(&it.to_string().to_ascii_lowercase(), &());
        match Action::ALL.iter().filter(matches).fold(0, |set, it| set | 1 << *it as u8) {
            0 if lower.contains("transact") || lower.contains("execute") => Err(format!(
                "{text} is no action; a transaction or statement needs the actions of its parts, such as \
                 dynamodb:PutItem or dynamodb:PartiQLSelect"
            )),
            0 => Err(format!("{text} matches no action")),
            set => Ok(Actions(set)),
        }
    }

    pub(crate) fn contains(self, action: Action) -> bool {
        self.0 >> action as u8 & 1 == 1
    }
}
