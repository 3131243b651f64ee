//! The condition operators.

use core::net::IpAddr;
use std::cmp::Ordering;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::calendar::days_from_civil;
use forebay_core::item::Number;

use crate::arn;
use crate::key::{Facts, Key, Values};
use crate::pattern::Pattern;

/// One operator's test of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    /// The operator and the key, as they were written.
    pub(crate) label: String,
    pub(crate) key: Key,
    pub(crate) operator: Operator,
    /// A value passes if it matches one of these or, under a negated operator, none.
    pub(crate) operands: Vec<Operand>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operator {
    set: Option<Set>,
    family: Family,
    pub(crate) is_negated: bool,
    if_exists: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Set {
    ForAllValues,
    ForAnyValue,
}

/// Whether a value passes that is less than the operand, equal to it, or greater.
type Accepted = [bool; 3];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Equals,
    EqualsIgnoreCase,
    Like,
    Arn,
    Numeric(Accepted),
    Date(Accepted),
    Bool,
    Binary,
    Address,
    Null,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operand {
    Text(Pattern),
    TextInAnyCase(Pattern),
    Number(Accepted, Number),
    UnixMillis(Accepted, i64),
    Network(IpAddr, u32),
    IsAbsent(bool),
}

impl Operator {
    pub(crate) fn parse(name: &str) -> Option<Operator> {
        let (set, name) = match name.split_once(':') {
            Some(("ForAllValues", name)) => (Some(Set::ForAllValues), name),
            Some(("ForAnyValue", name)) => (Some(Set::ForAnyValue), name),
            _ => (None, name),
        };
        let (name, if_exists) =
            name.strip_suffix("IfExists").map_or((name, false), |it| (it, true));
        let ordered = |comparison| match comparison {
            "Equals" | "NotEquals" => Some([false, true, false]),
            "LessThan" => Some([true, false, false]),
            "LessThanEquals" => Some([true, true, false]),
            "GreaterThan" => Some([false, false, true]),
            "GreaterThanEquals" => Some([false, true, true]),
            _ => None,
        };
        let family = match name {
            "StringEquals" | "StringNotEquals" => Family::Equals,
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => Family::EqualsIgnoreCase,
            "StringLike" | "StringNotLike" => Family::Like,
            "ArnEquals" | "ArnNotEquals" | "ArnLike" | "ArnNotLike" => Family::Arn,
            "Bool" => Family::Bool,
            "BinaryEquals" => Family::Binary,
            "IpAddress" | "NotIpAddress" => Family::Address,
            "Null" if set.is_none() && !if_exists => Family::Null,
            _ if let Some(rest) = name.strip_prefix("Numeric") => Family::Numeric(ordered(rest)?),
            _ => Family::Date(ordered(name.strip_prefix("Date")?)?),
        };
        Some(Operator { set, family, is_negated: name.contains("Not"), if_exists })
    }

    pub(crate) fn operand(self, key: &Key, text: &str) -> Result<Operand, String> {
        let expected = |what: &str| format!("expected {what}, not {text:?}");
        let names_principal = matches!(key, Key::PrincipalArn | Key::FederatedProvider);
        let is_arn = text.trim_start().starts_with("arn:");
        if names_principal && is_arn {
            arn::check_account(arn::fields(text)?[4])?;
        } else if self.family == Family::Arn && !text.starts_with("${") {
            arn::fields(text)?;
        }
        let pattern = |has_wildcards| match key {
            Key::PrincipalArn => Pattern::parse(&arn::in_own_account(text), has_wildcards),
            // An issuer's name is in lower case, and has no slash at its end.
            Key::FederatedProvider => {
                let text = arn::in_own_account(text.trim_end_matches('/'));
                Pattern::parse(&text.to_lowercase(), has_wildcards)
            }
            _ => Pattern::parse(text, has_wildcards),
        };
        let boolean =
            || text.to_ascii_lowercase().parse::<bool>().map_err(|_| expected("true or false"));
        Ok(match self.family {
            Family::Equals => Operand::Text(pattern(false)?),
            Family::EqualsIgnoreCase => Operand::TextInAnyCase(pattern(false)?),
            Family::Like | Family::Arn => Operand::Text(pattern(true)?),
            Family::Numeric(accepted) => {
                Operand::Number(accepted, text.parse().map_err(|_| expected("a number"))?)
            }
            Family::Date(accepted) => Operand::UnixMillis(
                accepted,
                unix_millis(text).ok_or_else(|| expected("a time such as 2030-01-31T12:00:00Z"))?,
            ),
            Family::Bool => {
                Operand::TextInAnyCase(Pattern::without_variables(&boolean()?.to_string()))
            }
            Family::Binary => {
                BASE64_STANDARD.decode(text).map_err(|_| expected("Base64"))?;
                Operand::Text(Pattern::without_variables(text))
            }
            Family::Address => network(text)
                .ok_or_else(|| expected("an address or a network such as 10.0.0.0/8"))?,
            Family::Null => Operand::IsAbsent(boolean()?),
        })
    }
}

impl Condition {
    /// Whether only a request with one of some named values meets the condition.
    pub(crate) fn names_values(&self) -> bool {
        let Operator { set, is_negated, if_exists, .. } = self.operator;
        let is_name = |it: &Operand| matches!(it, Operand::Text(it) | Operand::TextInAnyCase(it) if !it.names_nothing());
        !is_negated
            && !if_exists
            && set != Some(Set::ForAllValues)
            && self.operands.iter().all(is_name)
    }

    /// The operands that may contain variables.
    pub(crate) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.operands.iter().filter_map(|operand| match operand {
            Operand::Text(it) | Operand::TextInAnyCase(it) => Some(it),
            _ => None,
        })
    }

    /// Whether the request meets the condition, in an Allow or else in a Deny.
    pub(crate) fn holds(&self, facts: &dyn Facts, is_allow: bool) -> bool {
        let Operator { set, family, is_negated, if_exists } = self.operator;
        let (found, one) = (facts.get(&self.key), &mut [""]);
        let values: &[&str] = match &found {
            Values::Unbounded => return !is_allow,
            Values::Pending => return is_allow,
            Values::Absent => &[],
            Values::Many(all) => all,
            Values::One(value) => {
                one[0] = value;
                one
            }
        };
        // These operators compare a value's first bytes, and the others parse or convert all of it.
        let steps = match family {
            Family::Equals | Family::Like | Family::Binary => values.len(),
            _ => values.iter().map(|it| 8 + it.len() / 4).sum(),
        };
        if !facts.spend(steps * self.operands.len()) {
            return !is_allow;
        }
        let passes = |value: &&str| match family.parses(value) {
            true => self.operands.iter().any(|it| it.matches(value, facts)) != is_negated,
            false => !is_allow,
        };
        // `ReturnValues` has one value on AWS. Its second one here stands for another parameter.
        let is_single =
            || self.key == Key::ReturnValues || values.iter().all(|it| *it == values[0]);
        match set {
            _ if family == Family::Null => {
                self.operands.contains(&Operand::IsAbsent(values.is_empty()))
            }
            _ if values.is_empty() && if_exists => true,
            None if values.is_empty() => is_negated,
            Some(Set::ForAllValues) => values.iter().all(passes),
            Some(Set::ForAnyValue) => values.iter().any(passes),
            // As on AWS, an operator without a set prefix allows no set. Unlike there, no value escapes its Deny.
            None if is_allow => is_single() && values.iter().all(passes),
            None => values.iter().any(passes),
        }
    }

    /// The condition with the values on both sides, for an explanation.
    pub(crate) fn shown(&self, facts: &dyn Facts) -> String {
        let found = match facts.get(&self.key) {
            Values::Absent | Values::Pending | Values::Many([]) => "has no value".to_owned(),
            Values::One(value) => format!("has {value:?}"),
            Values::Many(all) => format!("has {all:?}"),
            Values::Unbounded => "reaches all values".to_owned(),
        };
        let text = |operand: &Operand| match operand {
            Operand::Text(it) | Operand::TextInAnyCase(it) => Some(it.shown(facts)),
            _ => None,
        };
        match self.operands.iter().map(text).collect::<Option<Vec<_>>>() {
            Some(operands) => format!("{} {operands:?}; the request {found}", self.label),
            None => format!("{}; the request {found}", self.label),
        }
    }
}

impl Operand {
    fn matches(&self, value: &str, facts: &dyn Facts) -> bool {
        let accepts = |accepted: &Accepted, order: Ordering| accepted[(order as i8 + 1) as usize];
        match self {
            Operand::Text(pattern) => pattern.matches(value, facts),
            Operand::TextInAnyCase(pattern) => {
                pattern.expanded(facts).is_some_and(|it| it.to_lowercase() == value.to_lowercase())
            }
            Operand::Number(accepted, operand) => {
                value.parse::<Number>().is_ok_and(|it| accepts(accepted, it.cmp(operand)))
            }
            Operand::UnixMillis(accepted, operand) => {
                unix_millis(value).is_some_and(|it| accepts(accepted, it.cmp(operand)))
            }
            Operand::Network(network, prefix_bits) => value.parse::<IpAddr>().is_ok_and(|it| {
                let equal_bits = match (it.to_canonical(), network) {
                    (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                    (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                    _ => return false,
                };
                equal_bits >= *prefix_bits
            }),
            Operand::IsAbsent(_) => false,
        }
    }
}

impl Family {
    /// Whether a request's value has the form that these operators compare.
    fn parses(self, value: &str) -> bool {
        match self {
            Family::Numeric(_) => value.parse::<Number>().is_ok(),
            Family::Date(_) => unix_millis(value).is_some(),
            Family::Bool => ["true", "false"].iter().any(|it| it.eq_ignore_ascii_case(value)),
            Family::Address => value.parse::<IpAddr>().is_ok(),
            Family::Arn => value.starts_with("arn:") && value.splitn(6, ':').count() == 6,
            _ => true,
        }
    }
}

fn network(text: &str) -> Option<Operand> {
    let (address, bits) = text.split_once('/').map_or((text, None), |(it, bits)| (it, Some(bits)));
    let address: IpAddr = address.parse().ok()?;
    let bits_max = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Some(bits_max), |it| it.parse().ok())?;
    (bits <= bits_max && address == address.to_canonical())
        .then_some(Operand::Network(address, bits))
}

/// Parses seconds since 1970, or `YYYY-MM-DD[Thh:mm[:ss[.fff]](Z|±hh:mm)]`.
fn unix_millis(text: &str) -> Option<i64> {
    let number = |digits: &str, below: u64| {
        let is_plain = digits.bytes().all(|it| it.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|it| is_plain && *it < below)
    };
    if let Some(seconds) = number(text, 1 << 40) {
        return Some(seconds as i64 * 1000);
    }
    let clock_seconds = |clock: &str| {
        let mut fields = clock.splitn(3, ':');
        let (hour, minute) = (number(fields.next()?, 24)?, number(fields.next()?, 60)?);
        Some(
            (hour * 3600 + minute * 60 + fields.next().map_or(Some(0), |it| number(it, 61))?)
                as i64,
        )
    };
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00Z"));
    let mut fields = date.splitn(3, '-').map(|it| number(it, 10_000));
    let days = days_from_civil(fields.next()??, fields.next()??, fields.next()??)? as i64;
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-'])?);
    let offset = match zone.split_at(1) {
        ("Z", "") => 0,
        ("+", offset) => clock_seconds(offset)?,
        ("-", offset) => -clock_seconds(offset)?,
        _ => return None,
    };
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, "0"));
    number(fraction, u64::MAX)?;
    let millis = number(&format!("{fraction:0<3.3}"), 1000)? as i64;
    Some((days * 86_400 + clock_seconds(clock)? - offset) * 1000 + millis)
}
