//! Reads a request's parameters. A wrong JSON type is an error at once; violated constraints are collected and
//! reported together, in the operation's [`Style`].

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::document::Contents;
use super::style::{Kind, Violation, camel_case};
use super::types::FromJson;
use super::{Raw, Style, parse};
use crate::error::{Error, Result};
use crate::namespace::Namespace;

/// Entries of one parameter's object or list. No valid request has as many; attribute values do not count.
const ENTRIES_MAX: usize = 4096;

/// Characters of a value that a message quotes, so that the rule fits too.
const QUOTED_CHARS_MAX: usize = 1100;
/// Violations that one request collects. A message has space for fewer.
const VIOLATIONS_MAX: usize = 256;
/// No valid request names more tables.
const ARNS_MAX: usize = 100;
/// Ignored members that one request reports.
const IGNORED_MAX: usize = 16;

/// Members of DynamoDB's service model that are errors wherever no code reads them: settings that Forebay lacks, or lacks
/// for replicas, and a condition. Other unread members are ignored, as DynamoDB ignores those that it does not know.
const NEVER_IGNORED: &str = "BillingMode DeletionProtectionEnabled Disassociate DisassociationProtectionEnabled Expected \
    GlobalSecondaryIndexes GlobalSecondaryIndexUpdates GlobalTableSettingsReplicationMode GlobalTableSourceArn \
    GlobalTableWitnessUpdates KMSMasterKeyId OnDemandThroughput OnDemandThroughputOverride \
    ProvisionedThroughput ProvisionedThroughputOverride ResourcePolicy SSESpecification SSEType StreamSpecification \
    TableClass TableClassOverride Update VectorIndexes VectorIndexOverride VectorIndexUpdates WarmThroughput";

/// The members of an object, sorted by name.
pub(crate) type Members<'a> = Vec<(Cow<'a, str>, Raw<'a>)>;

/// A table that a request names by its ARN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedArn {
    pub(crate) table: String,
    pub(crate) arn: String,
    pub(crate) region: String,
    /// If the region is not the request's: the request's error, unless the table has a replica there.
    pub(crate) refusal: Option<Error>,
}

/// What all objects of a request share.
#[derive(Debug)]
struct Findings {
    style: Style,
    violations: Vec<Violation>,
    ignored: Vec<String>,
    arns: Vec<NamedArn>,
}

/// The members of an object that have not been read yet.
#[derive(Debug)]
pub(crate) struct Params<'a> {
    members: Members<'a>,
    /// What precedes a member's name in messages.
    path: String,
    findings: Rc<RefCell<Findings>>,
    /// Where the request's table names belong.
    pub(crate) namespace: Namespace,
    /// The region that the request was signed for, if any.
    pub(crate) region: Option<&'a str>,
}

impl<'a> Params<'a> {
    /// The parameters of a request.
    pub(crate) fn new(body: Raw<'a>, style: Style) -> Result<Params<'a>> {
        Ok(Params { members: members(body.object()?)?, ..Params::empty(style.for_body(body)) })
    }

    /// Collects violations apart from any request's.
    pub(crate) fn empty(style: Style) -> Params<'a> {
        let (violations, ignored, arns) = Default::default();
        Params {
            members: Vec::new(),
            path: String::new(),
            findings: Rc::new(RefCell::new(Findings { style, violations, ignored, arns })),
            namespace: Namespace::default(),
            region: None,
        }
    }

    pub(crate) fn style(&self) -> Style {
        self.findings.borrow().style
    }

    /// An object in a list or a map, which messages call `path`. Null has no members.
    pub(crate) fn nested(&self, path: impl Display, raw: Raw<'a>) -> Result<Params<'a>> {
        let (path, findings) = (format!("{}{path}.", self.path), Rc::clone(&self.findings));
        let members = if raw.is_null() { Vec::new() } else { members(raw.element()?)? };
        Ok(Params { members, path, findings, ..*self })
    }

    /// Takes a member; null counts as absent.
    pub(crate) fn raw(&mut self, name: &str) -> Option<Raw<'a>> {
        let index = self.members.iter().position(|(key, _)| key == name)?;
        Some(self.members.remove(index).1).filter(|raw| !raw.is_null())
    }

    /// A member, which stays unread.
    pub(crate) fn peek(&self, name: &str) -> Option<Raw<'a>> {
        let found = self.members.iter().find(|(key, _)| key == name);
        found.map(|(_, raw)| *raw).filter(|raw| !raw.is_null())
    }

    pub(crate) fn is_null(&self, name: &str) -> bool {
        self.members.iter().any(|(key, raw)| key == name && raw.is_null())
    }

    /// Records a violation if the member is absent.
    pub(crate) fn require(&mut self, name: &str) -> &mut Self {
        if self.peek(name).is_none() {
            self.violates(Kind::Missing, name, None, "Member must not be null");
        }
        self
    }

    pub(crate) fn get<T: FromJson<'a>>(&mut self, name: &str) -> Result<Option<T>> {
        self.raw(name).map(parse).transpose()
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<Cow<'a, str>>> {
        self.get(name)
    }

    /// A string of so many UTF-16 units.
    pub(crate) fn sized_text(
        &mut self,
        name: &str,
        length: RangeInclusive<usize>,
    ) -> Result<Option<Cow<'a, str>>> {
        let text = self.text(name)?;
        if let Some(text) = &text {
            self.check_length(name, text, text.encode_utf16().count(), length);
        }
        Ok(text)
    }

    pub(crate) fn integer(
        &mut self,
        name: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>> {
        Ok(self.get(name)?.inspect(|value| self.check_range(name, *value, range)))
    }

    /// The same, and the digits may stand in quotes.
    pub(crate) fn quotable_integer(
        &mut self,
        name: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>> {
        let value = |raw: Raw<'_>| raw.get().trim_matches('"').parse().or_else(|_| parse(raw));
        let value = self.raw(name).map(value).transpose()?;
        Ok(value.inspect(|value| self.check_range(name, *value, range)))
    }

    /// A timestamp, which is a number of seconds. Times before 1970 become 0.
    pub(crate) fn unix_millis(&mut self, name: &str) -> Result<Option<u64>> {
        Ok(self.get(name)?.map(|seconds: f64| (seconds * 1e3).round() as u64))
    }

    fn check_range(&self, name: &str, value: i64, range: RangeInclusive<i64>) {
        if value < *range.start() {
            let rule = format_args!("have value greater than or equal to {}", range.start());
            self.must(Kind::Bound, name, &value, rule);
        } else if value > *range.end() {
            let rule = format_args!("have value less than or equal to {}", range.end());
            self.must(Kind::Bound, name, &value, rule);
        }
    }

    /// One of `choices`; None also after a violation.
    pub(crate) fn choice(
        &mut self,
        name: &str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let found = choices.iter().copied().find(|choice| *choice == text);
        if found.is_none() {
            let rule = format_args!("satisfy enum value set: [{}]", choices.join(", "));
            self.must(Kind::Choice, name, &text, rule);
        }
        Ok(found)
    }

    pub(crate) fn object(&mut self, name: &str) -> Result<Option<Params<'a>>> {
        self.raw(name)
            .map(|raw| raw.object().and_then(|_| self.nested(camel_case(name), raw)))
            .transpose()
    }

    /// An object whose keys the caller chooses, in the order of the keys.
    pub(crate) fn map(&mut self, name: &str) -> Result<Option<Members<'a>>> {
        self.raw(name).map(|raw| members(raw.object()?)).transpose()
    }

    pub(crate) fn list(
        &mut self,
        name: &str,
        length: RangeInclusive<usize>,
    ) -> Result<Option<Vec<Raw<'a>>>> {
        let Some(raw) = self.raw(name) else { return Ok(None) };
        let elements = Params::elements(raw)?;
        self.check_length(name, &format_args!("{raw:?}"), elements.len(), length);
        Ok(Some(elements))
    }

    /// A list of objects, each read completely by `read`.
    pub(crate) fn objects<T>(
        &mut self,
        name: &str,
        length: RangeInclusive<usize>,
        read: impl Fn(&mut Params<'a>) -> Result<T>,
    ) -> Result<Option<Vec<T>>> {
        let Some(elements) = self.list(name, length)? else { return Ok(None) };
        let object = |(raw, number)| {
            let mut object =
                self.nested(format_args!("{}.{number}.member", camel_case(name)), raw)?;
            let value = read(&mut object)?;
            object.reject_unread().map(|()| value)
        };
        elements.into_iter().zip(1_usize..).map(object).collect::<Result<_>>().map(Some)
    }

    pub(crate) fn elements(raw: Raw<'a>) -> Result<Vec<Raw<'a>>> {
        let mut elements = Vec::new();
        raw.list()?.try_for_each(|it| push_bounded(&mut elements, it)).map(|()| elements)
    }

    /// The value of `raw`, if that is an object whose only member has this name.
    pub(crate) fn only_member(raw: Raw<'a>, name: &str) -> Option<Raw<'a>> {
        let mut members = (raw.first() == b'{').then(|| raw.contents())?;
        let (found, value) = members.next_member()?;
        (found.plain_string()? == name && members.next().is_none() && !value.is_null())
            .then_some(value)
    }

    pub(crate) fn check_length(
        &self,
        name: &str,
        value: &dyn Display,
        length: usize,
        range: RangeInclusive<usize>,
    ) {
        self.check_length_as(Kind::Bound, name, value, length, range);
    }

    pub(crate) fn check_length_as(
        &self,
        kind: Kind,
        name: &str,
        value: &dyn Display,
        length: usize,
        range: RangeInclusive<usize>,
    ) {
        if length < *range.start() {
            let rule = format_args!("have length greater than or equal to {}", range.start());
            self.must(kind, name, value, rule);
        } else if length > *range.end() {
            let rule = format_args!("have length less than or equal to {}", range.end());
            self.must(kind, name, value, rule);
        }
    }

    /// Records that a member must `rule`.
    pub(crate) fn violation(&self, name: &str, value: Option<&dyn Display>, rule: impl Display) {
        self.violates(Kind::Other, name, value, format_args!("Member must {rule}"));
    }

    fn must(&self, kind: Kind, name: &str, value: &dyn Display, rule: impl Display) {
        self.violates(kind, name, Some(value), format_args!("Member must {rule}"));
    }

    /// Records that a member violates a constraint, which `rule` states completely.
    pub(crate) fn violates(
        &self,
        kind: Kind,
        name: &str,
        value: Option<&dyn Display>,
        rule: impl Display,
    ) {
        let violations = &mut self.findings.borrow_mut().violations;
        if violations.len() < VIOLATIONS_MAX {
            violations.push(self.violation_of(kind, name, value, rule));
        }
    }

    /// The error that [`Params::violates`] would cause by itself.
    pub(crate) fn error_for(&self, name: &str, value: &dyn Display, rule: impl Display) -> Error {
        self.style().report(&[self.violation_of(Kind::Other, name, Some(value), rule)])
    }

    fn violation_of(
        &self,
        kind: Kind,
        name: &str,
        value: Option<&dyn Display>,
        rule: impl Display,
    ) -> Violation {
        let value = value.map_or_else(|| "null".to_owned(), quoted);
        let (path, member) = (format!("{:.600}", self.path), name.to_owned());
        Violation { kind, path, member, value, rule: rule.to_string() }
    }

    /// Fails if a constraint was violated anywhere in the request so far.
    pub(crate) fn check_constraints(&self) -> Result<()> {
        let Findings { style, violations, .. } = &*self.findings.borrow();
        if violations.is_empty() { Ok(()) } else { Err(style.report(violations)) }
    }

    /// Words the error of a request whose parameters are invalid.
    pub(crate) fn worded(&self, error: Error) -> Error {
        let Findings { style, violations, .. } = &*self.findings.borrow();
        if violations.is_empty() { style.fault(error) } else { error }
    }

    /// Fails if no code has read a member that is [`NEVER_IGNORED`]. Notes the other unread members.
    pub(crate) fn reject_unread(&self) -> Result<()> {
        for (name, _) in self.members.iter().filter(|(_, raw)| !raw.is_null()) {
            if name == "MultiRegionConsistency" {
                return Err(Error::unsupported(
                    "the parameter MultiRegionConsistency. For strong consistency across regions, run one cluster \
                     with a zone in each region: see tools/docs/operate/far-zones.md",
                ));
            }
            if NEVER_IGNORED.split(' ').any(|it| it == name) {
                return Err(Error::unsupported(format_args!("the parameter {name}")));
            }
            let ignored = &mut self.findings.borrow_mut().ignored;
            if ignored.len() < IGNORED_MAX {
                ignored.push(format!("{name:.64}"));
            }
        }
        Ok(())
    }

    pub(crate) fn note_arn(&self, arn: NamedArn) {
        let arns = &mut self.findings.borrow_mut().arns;
        if arns.len() < ARNS_MAX && !arns.iter().any(|it| it.arn == arn.arn) {
            arns.push(arn);
        }
    }

    /// The ARNs that were noted, and the names of the first members that were ignored anywhere in the request.
    pub(crate) fn into_notes(self) -> (Vec<NamedArn>, Vec<String>) {
        let Findings { arns, ignored, .. } = &mut *self.findings.borrow_mut();
        (std::mem::take(arns), std::mem::take(ignored))
    }

    /// Both checks, once all members have been read.
    pub(crate) fn finish(&self) -> Result<()> {
        self.check_constraints()?;
        self.reject_unread()
    }
}

/// A value as a message quotes it. A long one keeps its end, which may close a list.
fn quoted(value: &dyn Display) -> String {
    let text = value.to_string();
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((cut, _)) => {
            format!("'{}...{}'", &text[..cut], &text[text.floor_char_boundary(text.len() - 2)..])
        }
        None => format!("'{text}'"),
    }
}

fn members(mut contents: Contents<'_>) -> Result<Members<'_>> {
    let mut members = Vec::new();
    while let Some((name, raw)) = contents.next_member() {
        push_bounded(&mut members, (name.string()?, raw))?;
    }
    members.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    match members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some(pair) => Err(Error::serialization(format_args!("Duplicate key: {}", pair[0].0))),
        None => Ok(members),
    }
}

fn push_bounded<T>(entries: &mut Vec<T>, entry: T) -> Result<()> {
    if entries.len() == ENTRIES_MAX {
        let message = format_args!("A parameter has more than {ENTRIES_MAX} entries");
        return Err(Error::serialization(message));
    }
    entries.push(entry);
    Ok(())
}
