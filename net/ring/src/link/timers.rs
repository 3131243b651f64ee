//! The links' timers: dials with backoff, keep-alives and timeouts.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::KeepAlive;
use forebay_core::random;
use forebay_core::time::Nanos;

use super::counters::UNFINISHED;
use super::{Dialing, LINK_TOKEN_BIT, Link, LinkSettings, Links, Phase};
use crate::machine::Effects;

/// After this many doublings, the backoff is at its maximum for any settings.
const FAILURES_MAX: u32 = 20;

impl Links {
    /// Whether timeouts can be trusted in this turn; see [`super::PauseGuard`]. Call it once per turn, after all
    /// events were delivered.
    pub fn may_judge(&mut self, now: Nanos) -> bool {
        self.guard.may_judge(now)
    }

    /// Records that the turn has ended, and that the shell intends to run again by `wake_at`.
    pub fn sleeps_until(&mut self, wake_at: Nanos) {
        self.guard.sleeps_until(wake_at);
    }

    /// Pauses of this process that [`Links::may_judge`] noticed.
    #[must_use]
    pub fn pauses(&self) -> u64 {
        self.guard.pauses()
    }

    /// When [`Links::tick`] has something to do.
    #[must_use]
    pub fn next_due(&self) -> Nanos {
        self.due
    }

    /// Runs the timers that are due. `random` adds jitter to dials. Call it only if [`Links::may_judge`] returned
    /// true.
    pub fn tick(&mut self, now: Nanos, random: u64, fx: &mut Effects) {
        if now < self.due {
            return;
        }
        for slot in 0..self.conns.len() {
            self.tick_conn(slot, now);
        }
        self.probe_in_turn(now);
        let conns = self.conns.iter().flatten();
        let conns = conns.filter_map(|conn| conn_due(conn, &self.settings));
        self.due = conns.min().unwrap_or(Nanos(u64::MAX));
        if self.is_held {
            return;
        }
        let wanted = std::mem::take(&mut self.wanted);
        for peer in &wanted {
            let place = self.place(*peer).expect("wanted peers are listed");
            if self.links[place].is_deferred {
                continue;
            }
            self.tick_link(place, now, random, fx);
            let due = link_due(&self.links[place], &self.settings);
            self.due = due.map_or(self.due, |due| due.min(self.due));
        }
        self.wanted = wanted;
    }

    /// The link whose current dial has this token.
    pub(super) fn dialed_with(&mut self, token: u64) -> Option<&mut Link> {
        let link = self.link(Peer((token >> 24) as u32))?;
        matches!(link.dialing, Dialing::Connecting { token: of, .. } if of == token).then_some(link)
    }

    fn tick_conn(&mut self, slot: usize, now: Nanos) {
        let settings = self.settings;
        let Some(found) = self.conns[slot].as_deref_mut() else { return };
        let conn = found.id;
        match found.phase {
            Phase::Stranger | Phase::Greeting => {
                if now.since(found.opened_at) >= settings.hello_nanos_max {
                    self.counters.greetings_timed_out += 1;
                    self.end(conn, now);
                }
            }
            Phase::Established => {
                let lasted = found.unfinished_since.map_or(0, |since| now.since(since));
                if now.since(found.heard_at) >= settings.silent_nanos_max {
                    self.counters.silent += 1;
                    self.end(conn, now);
                } else if lasted >= settings.frame_nanos_max {
                    self.counters.frames_unfinished += 1;
                    self.note(conn, UNFINISHED, &"a frame stayed incomplete for too long");
                    self.misbehaved(conn, now);
                } else if now.since(found.sent_at) >= settings.keep_alive_nanos {
                    // Updated even while a send is in flight, so that the timer is not immediately due again.
                    found.sent_at = now;
                    if found.outbox.is_empty() && !found.outbox.is_sending() {
                        let count = found.keep_alives;
                        found.keep_alives += 1;
                        found.outbox.push_urgent(&KeepAlive { count }, &settings);
                        self.mark(conn);
                    }
                }
            }
            Phase::Closing { .. } => {}
        }
    }

    fn tick_link(&mut self, place: usize, now: Nanos, random: u64, fx: &mut Effects) {
        let settings = self.settings;
        let link = &mut self.links[place];
        if link.established.is_some() {
            return;
        }
        if let Dialing::Connecting { since, .. } = link.dialing
            && now.since(since) >= settings.dial_nanos_max
        {
            self.counters.dials_failed += 1;
            link.dialing = Dialing::Failed { refused: false };
        }
        if let Dialing::Failed { refused } = link.dialing {
            let wait = link.wait(refused, random, &settings);
            link.dialing = Dialing::Waiting { until: Some(now + wait) };
        }
        if let Dialing::Waiting { until } = link.dialing
            && until.is_none_or(|until| now >= until)
        {
            link.dials += 1;
            self.counters.dials += 1;
            let token = LINK_TOKEN_BIT | u64::from(link.peer.0) << 24 | link.dials & 0xff_ffff;
            link.dialing = Dialing::Connecting { token, since: now };
            fx.connect.push((token, link.info.address));
        }
    }
}

impl Link {
    /// The backoff delay: exponential, capped, and with jitter between 50% and 100%.
    fn wait(&mut self, refused: bool, random: u64, settings: &LinkSettings) -> u64 {
        let doubled = settings.backoff_nanos_min.saturating_mul(1 << self.failures);
        let all = doubled.min(settings.backoff_nanos_max);
        let all = if refused { settings.backoff_nanos_max } else { all };
        self.failures = (self.failures + 1).min(FAILURES_MAX);
        // All links of a tick share one random number, so mix in the link's own values.
        let drawn = random::next(&mut (random ^ u64::from(self.peer.0) << 32 ^ self.dials));
        all / 2 + drawn % (all / 2).max(1)
    }
}

fn conn_due(conn: &super::Conn, settings: &LinkSettings) -> Option<Nanos> {
    match conn.phase {
        Phase::Stranger | Phase::Greeting => Some(conn.opened_at + settings.hello_nanos_max),
        Phase::Established => {
            let silent = conn.heard_at + settings.silent_nanos_max;
            let frame = conn.unfinished_since.map(|since| since + settings.frame_nanos_max);
            let due = silent.min(conn.sent_at + settings.keep_alive_nanos);
            Some(frame.map_or(due, |frame| due.min(frame)))
        }
        Phase::Closing { .. } => None,
    }
}

fn link_due(link: &Link, settings: &LinkSettings) -> Option<Nanos> {
    if link.established.is_some() {
        return None;
    }
    match link.dialing {
        Dialing::Waiting { until } => Some(until.unwrap_or(Nanos(0))),
        Dialing::Failed { .. } => Some(Nanos(0)),
        Dialing::Connecting { since, .. } => Some(since + settings.dial_nanos_max),
        // The connection's handshake timeout applies.
        Dialing::Greeting { .. } => None,
    }
}
