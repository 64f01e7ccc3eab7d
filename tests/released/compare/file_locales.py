"""How loggers, meters and spreadsheets write files in different countries."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Locale:
    """The conventions of a country. `letters` stand for day, month and year in a header such as `TT.MM.JJJJ`."""

    zone: str
    separators: str
    decimal: str
    thousands: str
    date_formats: str  # strftime patterns, separated by spaces
    letters: str
    date: str
    clock: str
    timestamps: tuple[str, ...]


LOCALES = (
    Locale("Europe/Berlin", ";;\t", ",", ".", "%d.%m.%Y %d.%m.%y", "TMJ", "Datum", "Uhrzeit", ("Zeitstempel", "Zeit")),
    Locale("Europe/Zurich", ";,", ".", "", "%d.%m.%Y %d.%m.%y %-d.%-m.%Y", "DMY", "Date", "Time", ("Timestamp",)),
    Locale(
        "Europe/London", ",,\t", ".", ",", "%d/%m/%Y %d/%m/%y %d-%b-%Y %d-%b-%y", "dmy", "Date", "Time", ("Read at",)
    ),
    Locale("America/Chicago", ",,\t", ".", ",", "%m/%d/%Y %-m/%-d/%Y %m/%d/%y", "DMY", "Date", "Time", ("Date Time",)),
    Locale("America/Denver", ",|", ".", "", "%m-%d-%Y %-m/%-d/%y %Y/%m/%d", "dmy", "DATE", "TIME", ("TIMESTAMP",)),
    Locale("Europe/Paris", ";", ",", " ", "%d/%m/%Y %d/%m/%y", "JMA", "Date", "Heure", ("Horodatage", "Horodate")),
    Locale("Europe/Madrid", ";", ",", ".", "%d/%m/%Y %d-%m-%y", "dma", "Fecha", "Hora", ("Fecha y hora",)),
    Locale("Europe/Rome", ";", ",", ".", "%d/%m/%Y %d.%m.%y", "gma", "Data", "Ora", ("Data e ora",)),
    Locale("Europe/Amsterdam", ";,", ",", ".", "%d-%m-%Y %-d-%-m-%Y %d-%m-%y", "dmj", "Datum", "Tijd", ("Tijdstip",)),
    Locale("Europe/Warsaw", ";", ",", " ", "%d.%m.%Y %Y-%m-%d", "DMR", "Data", "Godzina", ("Czas",)),
    Locale("Europe/Kyiv", ";\t", ",", " ", "%d.%m.%Y %d.%m.%y", "ДМГ", "Дата", "Время", ("Дата и время",)),
    Locale("Europe/Stockholm", ";\t", ",", " ", "%Y-%m-%d %y-%m-%d", "DMÅ", "Datum", "Tid", ("Tidpunkt",)),
    Locale("Asia/Tokyo", ",", ".", ",", "%Y/%m/%d %Y/%-m/%-d %y/%m/%d", "dmy", "日付", "時刻", ("日時", "Time")),
    Locale("Asia/Seoul", ",", ".", "", "%Y.%m.%d %y.%m.%d %Y%m%d", "DMY", "Date", "Time", ("DateTime",)),
    Locale("UTC", ",,;\t", ".", "", "%Y-%m-%d", "DMY", "date", "time", ("time", "ts", "t_stamp", "logged_at")),
)
