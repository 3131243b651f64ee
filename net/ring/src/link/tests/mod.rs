//! Links over a network that cuts, delays, resets and pauses; bad peers; and three shells with the
//! production machines that exchange real frames.

mod bad_peers;
mod crowds;
mod delivery;
mod order;
mod shells;
mod standing;
mod world;

use forebay_core::ids::{Slot, TableId};
use forebay_core::liveness::PairMessage;
use forebay_core::message::peer::{GroupMessage, MemberStep, Route, SnapshotMessage, StepKind};
use forebay_core::paxos::{EntryKind, Message};

use super::*;
use crate::machine::{Effects, SendBuf};
