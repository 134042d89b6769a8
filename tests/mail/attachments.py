"""Attachments that are difficult to store without changing them."""

import email.policy
from email.message import MIMEPart
from email.mime.application import MIMEApplication
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from typing import Any

BINARY = bytes(range(256))


def build_mime_parts() -> list[Any]:
    """Return attachments whose headers or content can change if they are rendered and then parsed."""
    document = MIMEApplication(BINARY, "pdf", name="Prüfung.pdf")
    document["Content-Disposition"] = f'attachment; filename="{"Prüfung " * 9}.pdf"'
    document["Content-Description"] = "Größe " * 15 + "試験"
    table = MIMEText("a,b\r\nFrom here,2\r\n", "csv")
    table.add_header("Content-Disposition", "attachment", filename="größe.csv")
    unencoded = MIMEText("", "plain", "iso-8859-1")
    unencoded.replace_header("Content-Transfer-Encoding", "8bit")
    unencoded.set_payload("Größe".encode("iso-8859-1"))
    parsed = email.message_from_bytes('Content-Disposition: inline; filename="Größe.txt"\n\nText'.encode())
    container = MIMEMultipart("related", "boundary", [document, parsed])
    container.preamble = "Preamble"
    parts = [document, table, unencoded, container]
    parts.append(MIMEPart())
    parts[-1].set_content("Größe", filename="Prüfung " * 12 + ".txt", headers=["Content-Description: ä ö"])
    return parts
