//! Reads a request's parameters. A wrong JSON type is an error at once; violated constraints are collected and
//! reported together, in the order in which the parameters are read.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use std::rc::Rc;

use serde::Deserialize;
use serde::de::{self, MapAccess, SeqAccess};
use serde_json::value::RawValue;

use crate::error::{Error, Result};
use crate::namespace::Namespace;

/// Entries of one parameter's object or list. No valid request has as many; attribute values do not count.
const ENTRIES_MAX: usize = 4096;

/// Characters of a value that a message quotes, so that the rule fits too.
const QUOTED_CHARS_MAX: usize = 1100;
/// Ignored members that one request reports.
const IGNORED_MAX: usize = 16;

/// Members of DynamoDB's service model that are errors wherever no code reads them: settings that Forebay lacks, or lacks
/// for replicas, and a condition. Other unread members are ignored, as DynamoDB ignores those that it does not know.
const NEVER_IGNORED: &str = "BillingMode DeletionProtectionEnabled Disassociate DisassociationProtectionEnabled Expected \
    GlobalSecondaryIndexes GlobalSecondaryIndexUpdates GlobalTableSettingsReplicationMode GlobalTableSourceArn \
    GlobalTableWitnessUpdates KMSMasterKeyId OnDemandThroughput OnDemandThroughputOverride \
    ProvisionedThroughput ProvisionedThroughputOverride ResourcePolicy SSESpecification SSEType StreamSpecification \
    TableClass TableClassOverride Update VectorIndexes VectorIndexOverride VectorIndexUpdates WarmThroughput";

/// Well-formed JSON that has not been interpreted yet.
pub(crate) type Raw<'a> = &'a RawValue;

/// The members of an object, sorted by name.
pub(crate) type Members<'a> = Vec<(Cow<'a, str>, Raw<'a>)>;

pub(crate) fn parse<'a, T: Deserialize<'a>>(raw: Raw<'a>) -> Result<T> {
    serde_json::from_str(raw.get()).map_err(Error::serialization)
}

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
pub(super) struct Text<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

/// What all objects of a request share.
#[derive(Debug, Default)]
struct Findings {
    violations: Vec<String>,
    ignored: Vec<String>,
    arn: Option<(String, String)>,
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
}

impl<'a> Params<'a> {
    pub(crate) fn of_body(body: &'a [u8]) -> Result<Params<'a>> {
        let body =
            str::from_utf8(body).map_err(|_| Error::serialization("The body is not UTF-8"))?;
        Ok(Params {
            members: members(body)?,
            path: String::new(),
            findings: Rc::default(),
            namespace: Namespace::default(),
        })
    }

    /// A nested object, which messages call `path`. Null has no members.
    pub(crate) fn nested(&self, path: impl Display, raw: Raw<'a>) -> Result<Params<'a>> {
        let (path, findings) = (format!("{}{path}.", self.path), Rc::clone(&self.findings));
        let members = if raw.get() == "null" { Vec::new() } else { members(raw.get())? };
        Ok(Params { members, path, findings, namespace: self.namespace })
    }

    /// Takes a member; null counts as absent.
    pub(crate) fn raw(&mut self, name: &str) -> Option<Raw<'a>> {
        let index = self.members.iter().position(|(key, _)| key == name)?;
        Some(self.members.remove(index).1).filter(|raw| raw.get() != "null")
    }

    /// A member, which stays unread.
    pub(crate) fn peek(&self, name: &str) -> Option<Raw<'a>> {
        let found = self.members.iter().find(|(key, _)| key == name);
        found.map(|(_, raw)| *raw).filter(|raw| raw.get() != "null")
    }

    /// Records a violation if the member is absent.
    pub(crate) fn require(&mut self, name: &str) -> &mut Self {
        if self.peek(name).is_none() {
            self.violation(name, None, "not be null");
        }
        self
    }

    pub(crate) fn get<T: Deserialize<'a>>(&mut self, name: &str) -> Result<Option<T>> {
        self.raw(name).map(parse).transpose()
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<Cow<'a, str>>> {
        Ok(self.get::<Text<'a>>(name)?.map(|text| text.0))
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
            self.violation(name, Some(&value), rule);
        } else if value > *range.end() {
            let rule = format_args!("have value less than or equal to {}", range.end());
            self.violation(name, Some(&value), rule);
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
            self.violation(name, Some(&text), rule);
        }
        Ok(found)
    }

    pub(crate) fn object(&mut self, name: &str) -> Result<Option<Params<'a>>> {
        self.raw(name).map(|raw| self.nested(camel_case(name), raw)).transpose()
    }

    /// An object whose keys the caller chooses, in the order of the keys.
    pub(crate) fn map(&mut self, name: &str) -> Result<Option<Members<'a>>> {
        self.raw(name).map(|raw| members(raw.get())).transpose()
    }

    pub(crate) fn list(
        &mut self,
        name: &str,
        length: RangeInclusive<usize>,
    ) -> Result<Option<Vec<Raw<'a>>>> {
        let Some(raw) = self.raw(name) else { return Ok(None) };
        let elements = Params::elements(raw)?;
        self.check_length(name, &raw.get(), elements.len(), length);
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
        let mut reader = serde_json::Deserializer::from_str(raw.get());
        de::Deserializer::deserialize_seq(&mut reader, ElementsVisitor)
            .map_err(Error::serialization)
    }

    pub(crate) fn check_length(
        &self,
        name: &str,
        value: &dyn Display,
        length: usize,
        range: RangeInclusive<usize>,
    ) {
        if length < *range.start() {
            let rule = format_args!("have length greater than or equal to {}", range.start());
            self.violation(name, Some(value), rule);
        } else if length > *range.end() {
            let rule = format_args!("have length less than or equal to {}", range.end());
            self.violation(name, Some(value), rule);
        }
    }

    /// Records that a member must `rule`.
    pub(crate) fn violation(&self, name: &str, value: Option<&dyn Display>, rule: impl Display) {
        let value = value.map_or_else(|| "null".to_owned(), quoted);
        self.violated(format_args!("{value} at '{:.600}{}'", self.path, camel_case(name)), rule);
    }

    /// The same, for the members that DynamoDB names by their exact `path` and without their value.
    pub(crate) fn violation_at(&self, path: &str, rule: impl Display) {
        self.violated(format_args!("at '{path:.600}'"), rule);
    }

    fn violated(&self, subject: impl Display, rule: impl Display) {
        let violation = format!("Value {subject} failed to satisfy constraint: Member must {rule}");
        self.findings.borrow_mut().violations.push(violation);
    }

    /// Fails if a constraint was violated anywhere in the request so far.
    pub(crate) fn check_constraints(&self) -> Result<()> {
        let violations = &self.findings.borrow().violations;
        let plural = match violations.len() {
            0 => return Ok(()),
            1 => "",
            _ => "s",
        };
        let (count, all) = (violations.len(), violations.join("; "));
        Err(Error::validation(format!("{count} validation error{plural} detected: {all}")))
    }

    /// Fails if no code has read a member that is [`NEVER_IGNORED`]. Notes the other unread members.
    pub(crate) fn reject_unread(&self) -> Result<()> {
        for (name, _) in self.members.iter().filter(|(_, raw)| raw.get() != "null") {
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

    /// Notes that the request names a table by an ARN with this region.
    pub(crate) fn note_arn(&self, table: &str, region: &str) {
        self.findings.borrow_mut().arn.get_or_insert_with(|| (table.to_owned(), region.to_owned()));
    }

    /// The first table and region that were noted.
    pub(crate) fn take_arn(&self) -> Option<(String, String)> {
        self.findings.borrow_mut().arn.take()
    }

    /// The names of the first members that were ignored anywhere in the request.
    pub(crate) fn into_ignored(self) -> Vec<String> {
        self.findings.take().ignored
    }

    /// Both checks, once all members have been read.
    pub(crate) fn finish(&self) -> Result<()> {
        self.check_constraints()?;
        self.reject_unread()
    }
}

/// A value as a message quotes it. A long one keeps its end, which may close a list.
pub(crate) fn quoted(value: &dyn Display) -> String {
    let text = value.to_string();
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((cut, _)) => {
            format!("'{}...{}'", &text[..cut], &text[text.floor_char_boundary(text.len() - 2)..])
        }
        None => format!("'{text}'"),
    }
}

fn camel_case(name: &str) -> String {
    let mut name = name.to_owned();
    if let Some(first) = name.get_mut(..1) {
        first.make_ascii_lowercase();
    }
    name
}

fn members(json: &str) -> Result<Members<'_>> {
    let mut reader = serde_json::Deserializer::from_str(json);
    let members = de::Deserializer::deserialize_map(&mut reader, MembersVisitor);
    let members = members.and_then(|members| reader.end().map(|()| members));
    let mut members = members.map_err(Error::serialization)?;
    members.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    match members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some(pair) => Err(Error::serialization(format_args!("Duplicate key: {}", pair[0].0))),
        None => Ok(members),
    }
}

fn push_bounded<T, E: de::Error>(entries: &mut Vec<T>, entry: T) -> std::result::Result<(), E> {
    if entries.len() == ENTRIES_MAX {
        return Err(E::custom(format_args!("A parameter has more than {ENTRIES_MAX} entries")));
    }
    entries.push(entry);
    Ok(())
}

struct MembersVisitor;

impl<'a> de::Visitor<'a> for MembersVisitor {
    type Value = Members<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> std::result::Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((Text(name), raw)) = map.next_entry()? {
            push_bounded(&mut members, (name, raw))?;
        }
        Ok(members)
    }
}

struct ElementsVisitor;

impl<'a> de::Visitor<'a> for ElementsVisitor {
    type Value = Vec<Raw<'a>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'a>>(
        self,
        mut list: A,
    ) -> std::result::Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while let Some(raw) = list.next_element()? {
            push_bounded(&mut elements, raw)?;
        }
        Ok(elements)
    }
}
