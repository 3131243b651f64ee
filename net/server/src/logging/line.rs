//! Formats a log event as one line.
//!
//! | text | `2026-12-19T18:22:34.123456Z  WARN 10.0.0.1:4700 forebay: shard 0: page 3 of group 7 is corrupt` |
//! |---|---|
//! | JSON | `{"time":"…","level":"warn","node":"10.0.0.1:4700","shard":0,"group":7,"message":"shard 0: page 3 …"}` |
//!
//! The text format omits a field that the message already contains, and escapes control characters.

use std::fmt::{self, Write};

use serde::Serializer as _;
use serde::ser::SerializeMap;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::Format;

/// Formats the events of this project's crates, down to a level.
pub(super) struct Lines<S> {
    format: Format,
    level: Level,
    send: S,
}

impl<S: Fn(String)> Lines<S> {
    pub(super) fn new(format: Format, level: Level, send: S) -> Lines<S> {
        Lines { format, level, send }
    }
}

/// Of an event and the spans around it; the innermost of a name counts.
#[derive(Default)]
pub(super) struct Fields(Vec<(&'static str, Value)>);

impl Fields {
    fn put(&mut self, name: &'static str, value: Value) {
        self.0.retain(|(other, _)| *other != name);
        self.0.push((name, value));
    }

    fn take(&mut self, name: &str) -> Option<Value> {
        let place = self.0.iter().position(|(other, _)| *other == name)?;
        Some(self.0.remove(place).1)
    }
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field.name(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field.name(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field.name(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field.name(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field.name(), format!("{value:?}").into());
    }
}

impl<C, S> Layer<C> for Lines<S>
where
    C: Subscriber + for<'a> LookupSpan<'a>,
    S: Fn(String) + 'static,
{
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, C>) -> bool {
        // Spans name the node and the shard in lines of any level.
        (metadata.is_span() || *metadata.level() <= self.level)
            && forebay_storage::notice::is_ours(metadata)
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, C>) {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, C>) {
        let mut fields = Fields::default();
        for span in context.event_scope(event).into_iter().flat_map(|scope| scope.from_root()) {
            if let Some(around) = span.extensions().get::<Fields>() {
                around.0.iter().for_each(|(name, value)| fields.put(name, value.clone()));
            }
        }
        event.record(&mut fields);
        let words = match fields.take("message") {
            Some(Value::String(words)) => words,
            _ => String::new(),
        };
        (self.send)(make(self.format, *event.metadata().level(), fields, &words));
    }
}

/// A line of now, with its end.
pub(super) fn make(format: Format, level: Level, fields: Fields, words: &str) -> String {
    let mut time = String::new();
    // A clock that stands before 1970 leaves a line without its time.
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    let line = match format {
        Format::Text => text(&time, level, fields, words),
        Format::Json => json(&time, level, &fields, words),
    };
    escaped(&line) + "\n"
}

fn text(time: &str, level: Level, mut fields: Fields, words: &str) -> String {
    let mut line = format!("{time} {level:>5} ");
    if let Some(node) = fields.take("node") {
        let _ = write!(line, "{} ", plain(&node));
    }
    let _ = write!(line, "forebay: {words}");
    for (name, value) in &fields.0 {
        let value = plain(value);
        if !words.contains(&format!("{name} {value}")) {
            let _ = write!(line, " {name}={value}");
        }
    }
    line
}

/// A message may quote a user's text, which must neither begin a line of its own nor control a terminal.
fn escaped(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len() + 1);
    for letter in line.chars() {
        // JSON's notation suits both formats.
        match letter {
            '\n' => escaped.push_str("\\n"),
            _ if letter.is_control() => _ = write!(escaped, "\\u{:04x}", u32::from(letter)),
            _ => escaped.push(letter),
        }
    }
    escaped
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn json(time: &str, level: Level, fields: &Fields, words: &str) -> String {
    let mut line = Vec::new();
    let mut to = serde_json::Serializer::new(&mut line);
    let mut object = || -> Result<(), serde_json::Error> {
        let mut map = to.serialize_map(None)?;
        map.serialize_entry("time", time)?;
        map.serialize_entry("level", &level.as_str().to_ascii_lowercase())?;
        for (name, value) in &fields.0 {
            map.serialize_entry(name, value)?;
        }
        map.serialize_entry("message", words)?;
        map.end()
    };
    object().expect("strings and numbers serialize");
    String::from_utf8(line).expect("JSON is UTF-8")
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn said(format: Format, speak: impl FnOnce()) -> String {
        let said = Arc::new(Mutex::new(String::new()));
        let keep = Arc::clone(&said);
        let lines = Lines::new(format, Level::INFO, move |line: String| {
            keep.lock().unwrap().push_str(&line)
        });
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), speak);
        let said = said.lock().unwrap();
        said.clone()
    }

    fn speak() {
        let _inside = tracing::error_span!("shard", node = "h:1", shard = 2).entered();
        tracing::warn!(group = 7, page = 3, "shard 2: a page of group 7 is \"damaged\"\n");
        tracing::debug!("not for operators");
        tracing::error!(target: "hyper::proto", "nor a library's");
    }

    #[test]
    fn people_get_words_with_the_fields_that_these_leave_out() {
        let line = said(Format::Text, speak);
        let (time, rest) = line.split_once(' ').unwrap();
        assert!(time.starts_with("20") && time.ends_with('Z'), "{time}");
        assert_eq!(
            rest,
            " WARN h:1 forebay: shard 2: a page of group 7 is \"damaged\"\\n page=3\n"
        );
    }

    #[test]
    fn programs_get_one_object_a_line() {
        let line = said(Format::Json, speak);
        assert_eq!(line.lines().count(), 1);
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(object["node"], "h:1", "{line}");
        assert_eq!((&object["shard"], &object["group"]), (&2.into(), &7.into()), "{line}");
        assert_eq!(object["level"], "warn");
        assert_eq!(object["message"], "shard 2: a page of group 7 is \"damaged\"\n");
        assert!(line.starts_with("{\"time\":\"20"), "{line}");
    }

    #[test]
    fn a_users_text_cannot_forge_a_line_or_control_a_terminal() {
        let text = "é\u{1b}[31m\u{85}\n2027-01-01T00:00:00Z ERROR forged";
        for format in [Format::Text, Format::Json] {
            let line = said(format, || tracing::warn!(name = text, "the file {text} is odd"));
            assert_eq!(line.matches(char::is_control).count(), 1, "{line}");
            assert!(line.contains(r"é\u001b[31m\u0085\n2027"), "{line}");
        }
    }
}
