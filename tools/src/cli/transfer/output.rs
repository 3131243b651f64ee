//! The formats of `export`, and the conversion of a finished folder to one file.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use forebay_core::item::Item;
use forebay_core::table::KeySchema;
use forebay_server::exit::{Exit, Failure};

use super::folder::Folder;
use super::source::Source;
use super::{csv, with_suffix};
use crate::cli::data::json::{self, Form};
use crate::cli::data::of_file;
use crate::cli::progress::Progress;

/// Extensions of formats that `export` does not write. A folder of such a name would be a surprise.
const UNSUPPORTED: [&str; 10] =
    ["gz", "ion", "ods", "parquet", "txt", "xls", "xlsx", "xml", "zip", "zst"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    Folder,
    Csv,
    Tsv,
    Json,
    Jsonl,
}

impl Format {
    /// The format that a path implies.
    pub(super) fn of(path: &Path, table: &str) -> Result<Format, Failure> {
        let name = path.to_string_lossy().to_ascii_lowercase();
        let extension = |name: &str| name.rsplit_once('.').map_or("", |it| it.1).to_owned();
        // Table names can contain periods.
        let is_folder = path.is_dir() || path.file_name().is_some_and(|name| name == table);
        Ok(match &*extension(name.strip_suffix(".gz").unwrap_or(&name)) {
            "csv" => Format::Csv,
            _ if name == "-" => Format::Jsonl,
            _ if is_folder => Format::Folder,
            "tsv" | "tab" => Format::Tsv,
            "json" => Format::Json,
            "jsonl" | "ndjson" => Format::Jsonl,
            _ if UNSUPPORTED.contains(&&*extension(&name)) => {
                let message = format!(
                    "{}: unsupported format; use .csv, .tsv, .json or .jsonl, optionally with .gz, or add --format",
                    path.display()
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            _ => Format::Folder,
        })
    }

    pub(super) fn is_csv(self) -> bool {
        matches!(self, Format::Csv | Format::Tsv)
    }
}

/// A finished folder, to be written as one file.
pub(super) struct Conversion {
    source: Source,
    schema: KeySchema,
    item_count: u64,
    format: Format,
    options: csv::WriteOptions,
}

impl Conversion {
    pub(super) fn new(
        folder: &Folder,
        format: Format,
        options: &csv::WriteOptions,
    ) -> Result<Conversion, Failure> {
        let Some(schema) = folder.table()?.map(|it| it.schema) else {
            let message = format!("{} is incomplete: remove it", folder.path().display());
            return Err(Failure::new(Exit::Damage, message));
        };
        let separator = options.separator.or((format == Format::Tsv).then_some(b'\t'));
        Ok(Conversion {
            source: Source::of_folder(folder.clone(), String::new())?,
            schema,
            item_count: folder.summary()?.item_count,
            format,
            options: csv::WriteOptions { separator, ..*options },
        })
    }

    /// Writes the file, which gets its name only when it is complete. `-` is standard output. Returns the
    /// attributes that `import` would not read back equal.
    pub(super) fn write_to(&self, path: &Path) -> Result<Vec<String>, Failure> {
        if path == Path::new("-") {
            let mut out = BufWriter::new(Stdout);
            let lossy = self.write(&mut out, path)?;
            return out.flush().map(|()| lossy).map_err(of_file(path));
        }
        let new = with_suffix(path, ".new");
        let mut out = BufWriter::new(File::create(&new).map_err(of_file(&new))?);
        let lossy = if path.extension().is_some_and(|it| it.eq_ignore_ascii_case("gz")) {
            let mut compressed = GzEncoder::new(&mut out, Compression::fast());
            let lossy = self.write(&mut compressed, &new)?;
            compressed.finish().map_err(of_file(&new))?;
            lossy
        } else {
            self.write(&mut out, &new)?
        };
        out.flush().and_then(|()| out.get_ref().sync_all()).map_err(of_file(&new))?;
        fs::rename(&new, path).map(|()| lossy).map_err(of_file(path))
    }

    fn write(&self, out: &mut dyn Write, path: &Path) -> Result<Vec<String>, Failure> {
        let mut write = |text: &str| out.write_all(text.as_bytes()).map_err(of_file(path));
        let typed = |item: &Item| json::write(Form::DynamoDb, item);
        match self.format {
            Format::Csv | Format::Tsv => {
                // The header depends on every item.
                let mut layout = csv::Layout::new(&self.schema, self.options);
                self.each("finding columns", |item, _| {
                    layout.add(item);
                    Ok(())
                })?;
                write(&layout.header())?;
                self.each("writing", |item, is_last| write(&layout.row(item, is_last)))?;
                return Ok(layout.lossy_attributes());
            }
            Format::Json => {
                write(&format!("{{\"Count\":{},\"Items\":[\n", self.item_count))?;
                self.each("writing", |item, is_last| {
                    write(&(typed(item) + if is_last { "\n" } else { ",\n" }))
                })?;
                write("]}\n")?;
            }
            // `import` rejects a file without any bytes.
            _ if self.item_count == 0 => write("\n")?,
            _ => {
                self.each("writing", |item, _| write(&format!("{{\"Item\":{}}}\n", typed(item))))?
            }
        }
        Ok(Vec::new())
    }

    /// Passes each item, and whether it is the last.
    fn each(
        &self,
        step: &'static str,
        mut visit: impl FnMut(&Item, bool) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut progress = Progress::new(step, self.item_count);
        self.source.read(&self.schema, &mut |position, _, item| {
            progress.update(position.item, position.item);
            visit(&item, position.item == self.item_count)
        })?;
        Ok(())
    }
}

/// Standard output, where a reader that left early (`| head`) is no error.
struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match io::stdout().write_all(bytes) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => Ok(bytes.len()),
        }
    }

    /// Every format ends with a line break, which flushes standard output.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
