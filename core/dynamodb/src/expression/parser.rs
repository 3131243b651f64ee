//! A recursive-descent parser for paths, conditions and projections.
//!
//! ```text
//!   condition  = and { OR and }               and = not { AND not }          not = NOT not | primary
//!   primary    = "(" condition ")" | function "(" operands ")"
//!              | operand ( comparator operand | BETWEEN operand AND operand | IN "(" operands ")" )
//!   operand    = path | :value | size "(" ( path | :value ) ")" | "(" operand ")"
//!   path       = name { "." name | "[" digits "]" }                          name = word | #name
//! ```
//!
//! DynamoDB reports a syntax error before any other, wherever it stands. So the parser records the first error of
//! another kind and goes on with a stand-in.

use std::fmt::Display;

use forebay_core::expression::{
    Comparison, IN_CHOICES_MAX, Operand, Path, Projection, Step, ValueType,
};
use forebay_core::item::Value;

use super::Placeholders;
use super::lexer::{Class, Token, tokenize};
use super::list_index;
use super::reserved::is_reserved;
use super::tree::{Node, check_bounds, compile_error, in_written_order};
use crate::error::{Error, Result};

const EXPRESSION_BYTES_MAX: usize = 4096;
/// DynamoDB's limit on operators and functions.
const OPERATORS_MAX: usize = 300;
/// Bounds the recursion. An expression within the limit on operators needs no more.
const DEPTH_MAX: usize = OPERATORS_MAX + 2;

const KEYWORDS: [&str; 8] = ["AND", "OR", "NOT", "BETWEEN", "IN", "SET", "ADD", "DELETE"];
pub(super) const CONDITION_FUNCTIONS: [&str; 6] = [
    "attribute_exists",
    "attribute_not_exists",
    "attribute_type",
    "begins_with",
    "contains",
    "size",
];
pub(super) const UPDATE_FUNCTIONS: [&str; 2] = ["if_not_exists", "list_append"];

/// Parses a condition, filter or key condition. `parameter` is its name in the request.
pub(crate) fn parse_condition(
    parameter: &'static str,
    text: &str,
    placeholders: &mut Placeholders<'_>,
) -> Result<Node> {
    Parser::run(parameter, text, placeholders, Parser::condition)
}

pub(crate) fn parse_projection(
    text: &str,
    placeholders: &mut Placeholders<'_>,
    attributes: &mut Vec<String>,
) -> Result<Projection> {
    let parameter = "ProjectionExpression";
    let paths = Parser::run(parameter, text, placeholders, |parser| parser.list(Parser::path))?;
    attributes.extend(paths.iter().filter_map(|path| match path.steps() {
        [Step::Name(name), ..] => Some(name.clone()),
        _ => None,
    }));
    Projection::new(paths.clone())
        .map_err(|error| compile_error(parameter, &in_written_order(error, &paths)))
}

pub(super) struct Parser<'t, 'p> {
    parameter: &'static str,
    text: &'t str,
    tokens: Vec<Token<'t>>,
    position: usize,
    pub(super) placeholders: &'t mut Placeholders<'p>,
    /// The first error that is not one of syntax.
    deferred: Option<Error>,
    depth: usize,
    operators: usize,
}

/// What all grammars share.
impl<'t, 'p> Parser<'t, 'p> {
    pub(super) fn run<T>(
        parameter: &'static str,
        text: &'t str,
        placeholders: &'t mut Placeholders<'p>,
        grammar: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let invalid = |problem: &str| Error::validation(format!("Invalid {parameter}: {problem}"));
        if text.len() > EXPRESSION_BYTES_MAX {
            let is_shown = placeholders.is_older && parameter != "UpdateExpression";
            let size =
                if is_shown { format!(" expression size: {}", text.len()) } else { String::new() };
            return Err(invalid(&format!(
                "Expression size has exceeded the maximum allowed size;{size}"
            )));
        }
        if text.is_empty() {
            return Err(invalid("The expression can not be empty;"));
        }
        let tokens = tokenize(text);
        let mut parser = Parser {
            parameter,
            text,
            tokens,
            position: 0,
            placeholders,
            deferred: None,
            depth: 0,
            operators: 0,
        };
        let parsed = grammar(&mut parser)?;
        if parser.peek(0).class != Class::End {
            return Err(parser.syntax_error());
        }
        if parser.operators > OPERATORS_MAX {
            let count = parser.operators;
            parser.defer(format_args!(
                "The expression contains too many operators; operator count: {count}"
            ));
        }
        parser.deferred.map_or(Ok(parsed), Err)
    }

    pub(super) fn peek(&self, ahead: usize) -> Token<'t> {
        self.tokens[(self.position + ahead).min(self.tokens.len() - 1)]
    }

    fn advance(&mut self) -> &'t str {
        self.position += 1;
        self.tokens[self.position - 1].text
    }

    /// Consumes a symbol, or a keyword in any case, if it comes next.
    pub(super) fn accept(&mut self, text: &str) -> bool {
        let is_next = self.peek(0).text.eq_ignore_ascii_case(text);
        self.position += usize::from(is_next);
        is_next
    }

    /// The same for an operator, which counts towards the limit.
    pub(super) fn accept_operator(&mut self, text: &str) -> bool {
        let is_next = self.accept(text);
        self.operators += usize::from(is_next);
        is_next
    }

    pub(super) fn expect(&mut self, text: &str) -> Result<()> {
        if self.accept(text) { Ok(()) } else { Err(self.syntax_error()) }
    }

    fn error(&self, problem: impl Display) -> Error {
        Error::validation(format!("Invalid {}: {problem}", self.parameter))
    }

    /// Names the next token, and quotes it with its neighbours.
    pub(super) fn syntax_error(&self) -> Error {
        let (token, after) = (self.peek(0), self.peek(1));
        let start = self.tokens[self.position.saturating_sub(1)].start;
        let near = self.text[start..after.start + after.text.len()].trim_ascii_end();
        let token = if token.class == Class::End { "<EOF>" } else { token.text };
        self.error(format_args!("Syntax error; token: \"{token}\", near: \"{near}\""))
    }

    pub(super) fn defer(&mut self, problem: impl Display) {
        if self.deferred.is_none() {
            self.deferred = Some(self.error(problem));
        }
    }

    pub(super) fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == DEPTH_MAX {
            return Err(self.error("The expression is nested too deeply;"));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    /// What `parse` reads, in the parentheses that come next.
    pub(super) fn parenthesized<T>(
        &mut self,
        parse: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let open = self.position;
        self.expect("(")?;
        let parsed = self.nested(parse)?;
        self.expect(")")?;
        if self.closing(open + 1) == Some(self.position - 2) {
            // DynamoDB reports this before what is wrong inside them.
            self.deferred = Some(self.error("The expression has redundant parentheses;"));
        }
        Ok(parsed)
    }

    /// If the token at `open` is a parenthesis, where it is closed.
    fn closing(&self, open: usize) -> Option<usize> {
        let mut depth = 0_usize;
        for (index, token) in self.tokens.iter().enumerate().skip(open) {
            match token.text {
                "(" => depth += 1,
                _ if depth == 0 => return None,
                ")" if depth == 1 => return Some(index),
                ")" => depth -= 1,
                _ => {}
            }
        }
        None
    }

    /// The token behind the parenthesis that closes the one so many tokens ahead.
    pub(super) fn after_parentheses(&self, ahead: usize) -> Option<&'t str> {
        self.closing(self.position + ahead).map(|close| self.tokens[close + 1].text)
    }

    /// One or more elements, separated by commas.
    pub(super) fn list<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut elements = vec![element(self)?];
        while self.accept(",") {
            elements.push(element(self)?);
        }
        Ok(elements)
    }

    pub(super) fn is_at_function(&self) -> bool {
        self.peek(0).class == Class::Word && self.peek(1).text == "(" && !self.is_at_keyword()
    }

    fn is_at_keyword(&self) -> bool {
        KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(self.peek(0).text))
    }

    /// A function's name and arguments.
    pub(super) fn function<T>(
        &mut self,
        argument: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<(&'t str, Vec<T>)> {
        let name = self.advance();
        if !CONDITION_FUNCTIONS.contains(&name) && !UPDATE_FUNCTIONS.contains(&name) {
            self.defer(format_args!("Invalid function name; function: {name}"));
        }
        self.operators += 1;
        self.expect("(")?;
        let arguments = self.nested(|parser| parser.list(argument))?;
        self.expect(")")?;
        Ok((name, arguments))
    }

    /// Exactly `N` arguments; None after an error.
    pub(super) fn arguments<T, const N: usize>(
        &mut self,
        function: &str,
        arguments: Vec<T>,
    ) -> Option<[T; N]> {
        let count = arguments.len();
        if count != N {
            self.defer(format_args!(
                "Incorrect number of operands for operator or function; operator or function: {function}, number of operands: {count}"
            ));
        }
        arguments.try_into().ok()
    }

    pub(super) fn defer_needs_path(&mut self, function: &str) {
        self.defer(format_args!(
            "Operator or function requires a document path; operator or function: {function}"
        ));
    }

    pub(super) fn defer_misplaced(&mut self, function: &str) {
        self.defer(format_args!(
            "The function is not allowed to be used this way in an expression; function: {function}"
        ));
    }

    pub(super) fn path(&mut self) -> Result<Path> {
        let mut path = Path::attribute(self.name()?);
        loop {
            if self.accept(".") {
                path = path.entry(self.name()?);
            } else if self.accept("[") {
                if self.peek(0).class != Class::Digits {
                    return Err(self.syntax_error());
                }
                let digits = self.advance();
                path = path.element(list_index(digits).unwrap_or_else(|| {
                    self.defer(format_args!(
                        "List index is not within the allowable range; index: [{digits}]"
                    ));
                    0
                }));
                self.expect("]")?;
            } else {
                if let [Step::Name(name), _, ..] = path.steps() {
                    self.placeholders.containers.push(name.clone());
                }
                return Ok(path);
            }
        }
    }

    fn name(&mut self) -> Result<String> {
        match self.peek(0).class {
            Class::NamePlaceholder => {
                let key = self.advance();
                Ok(self
                    .placeholders
                    .name(key)
                    .map_err(|problem| self.defer(problem))
                    .unwrap_or_default())
            }
            Class::Word if !self.is_at_keyword() => {
                let word = self.advance();
                if is_reserved(word) {
                    self.defer(format_args!(
                        "Attribute name is a reserved keyword; reserved keyword: {word}"
                    ));
                }
                Ok(word.to_owned())
            }
            _ => Err(self.syntax_error()),
        }
    }

    pub(super) fn value(&mut self) -> Result<Value> {
        if self.peek(0).class != Class::ValuePlaceholder {
            return Err(self.syntax_error());
        }
        let key = self.advance();
        Ok(self
            .placeholders
            .value(key)
            .map_err(|problem| self.defer(problem))
            .unwrap_or(Value::Null))
    }
}

/// The grammar of conditions.
impl Parser<'_, '_> {
    fn condition(&mut self) -> Result<Node> {
        let mut node = self.conjunction()?;
        while self.accept_operator("OR") {
            node = node.or(self.conjunction()?);
        }
        Ok(node)
    }

    fn conjunction(&mut self) -> Result<Node> {
        let mut node = self.negation()?;
        while self.accept_operator("AND") {
            node = node.and(self.negation()?);
        }
        Ok(node)
    }

    fn negation(&mut self) -> Result<Node> {
        if self.accept_operator("NOT") {
            return Ok(self.nested(Parser::negation)?.negated());
        }
        // Parentheses or a function call are an operand if an operator follows.
        let is_call = self.is_at_function();
        let after = self.after_parentheses(usize::from(is_call));
        let is_operand = after.is_some_and(|after| {
            comparison(after).is_some()
                || ["BETWEEN", "IN"].iter().any(|it| it.eq_ignore_ascii_case(after))
        });
        match self.peek(0).text {
            "(" if !is_operand => self.parenthesized(Parser::condition),
            _ if is_call && !is_operand => self.predicate_function(),
            _ => self.predicate(),
        }
    }

    fn predicate(&mut self) -> Result<Node> {
        let left = self.operand()?;
        if let Some(comparison) = comparison(self.peek(0).text) {
            self.accept_operator(self.peek(0).text);
            return Ok(Node::Compare(left, comparison, self.operand()?));
        }
        if self.accept_operator("BETWEEN") {
            let low = self.operand()?;
            self.expect("AND")?;
            let high = self.operand()?;
            if let (Operand::Value(low), Operand::Value(high)) = (&low, &high)
                && let Err(problem) = check_bounds(low, high)
            {
                self.defer(problem);
            }
            return Ok(Node::Between(left, Box::new([low, high])));
        }
        if !self.accept_operator("IN") {
            return Err(self.syntax_error());
        }
        self.expect("(")?;
        let choices = self.list(Parser::operand)?;
        self.expect(")")?;
        if choices.len() > IN_CHOICES_MAX {
            let count = choices.len();
            self.defer(format_args!(
                "The IN operator is provided with too many operands; number of operands: {count}"
            ));
        }
        Ok(Node::In(left, choices))
    }

    fn predicate_function(&mut self) -> Result<Node> {
        let (name, arguments) = self.function(Parser::operand)?;
        let node = match name {
            "attribute_exists" => self.path_argument(name, arguments).map(Node::Exists),
            "attribute_not_exists" => {
                self.path_argument(name, arguments).map(|path| Node::Exists(path).negated())
            }
            "begins_with" => self.arguments(name, arguments).map(|[a, b]| self.begins_with(a, b)),
            "contains" => self.arguments(name, arguments).map(|[a, b]| Node::Contains(a, b)),
            "attribute_type" => self
                .arguments(name, arguments)
                .and_then(|[operand, name]| Some(Node::Type(operand, self.value_type(name)?))),
            _ => {
                self.defer_not_here(name);
                None
            }
        };
        Ok(node.unwrap_or_else(|| Node::Exists(Path::attribute(""))))
    }

    /// Checks the prefix at once, because DynamoDB reports its type before the faults that follow it.
    fn begins_with(&mut self, operand: Operand, prefix: Operand) -> Node {
        if let Operand::Value(value) = &prefix
            && !matches!(value, Value::S(_) | Value::B(_))
        {
            self.defer_operand_type("begins_with", value);
        }
        Node::BeginsWith(operand, prefix)
    }

    fn defer_operand_type(&mut self, function: &str, operand: &Value) {
        self.defer(format_args!(
            "Incorrect operand type for operator or function; operator or function: {function}, operand type: {}",
            operand.type_name()
        ));
    }

    fn defer_not_here(&mut self, function: &str) {
        if UPDATE_FUNCTIONS.contains(&function) {
            self.defer(format_args!(
                "The function is not allowed in a condition expression; function: {function}"
            ));
        }
        self.defer_misplaced(function);
    }

    fn path_argument(&mut self, function: &str, arguments: Vec<Operand>) -> Option<Path> {
        if let [Operand::Path(path)] = self.arguments(function, arguments)? {
            return Some(path);
        }
        self.defer_needs_path(function);
        None
    }

    fn value_type(&mut self, name: Operand) -> Option<ValueType> {
        match name {
            Operand::Value(Value::S(name)) if let Some(found) = ValueType::named(&name) => return Some(found),
            Operand::Value(Value::S(name)) => self.defer(format_args!(
                "Invalid attribute type name found; type: {name}, valid types: {{ B,NULL,SS,BOOL,L,BS,N,NS,S,M }}"
            )),
            Operand::Value(other) => self.defer_operand_type("attribute_type", &other),
            _ => self.defer("The second operand of attribute_type must be an expression attribute value"),
        }
        None
    }

    fn size_of(&mut self, value: &Value) -> usize {
        match value {
            Value::S(text) => text.encode_utf16().count(),
            Value::B(bytes) => bytes.len(),
            Value::M(map) => map.len(),
            Value::L(list) => list.len(),
            Value::Ss(set) => set.len(),
            Value::Ns(set) => set.len(),
            Value::Bs(set) => set.len(),
            other => {
                self.defer_operand_type("size", other);
                0
            }
        }
    }

    fn operand(&mut self) -> Result<Operand> {
        if self.is_at_function() {
            let (name, arguments) = self.function(Parser::operand)?;
            if name != "size" {
                self.defer_not_here(name);
            }
            if let [Operand::Value(value)] = &arguments[..]
                && self.parameter != "KeyConditionExpression"
            {
                return Ok(Operand::Value((self.size_of(value) as u64).into()));
            }
            return Ok(self
                .path_argument(name, arguments)
                .map_or(Operand::Value(Value::Null), Operand::Size));
        }
        match self.peek(0) {
            Token { text: "(", .. } => self.parenthesized(Parser::operand),
            Token { class: Class::ValuePlaceholder, .. } => self.value().map(Operand::Value),
            _ => self.path().map(Operand::Path),
        }
    }
}

fn comparison(symbol: &str) -> Option<Comparison> {
    Some(match symbol {
        "=" => Comparison::Equal,
        "<>" => Comparison::NotEqual,
        "<" => Comparison::Less,
        "<=" => Comparison::LessOrEqual,
        ">" => Comparison::Greater,
        ">=" => Comparison::GreaterOrEqual,
        _ => return None,
    })
}
