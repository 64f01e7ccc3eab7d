"""Sends the messages of alerts: JSON with aiohttp, email with smtplib, and to other services with Apprise."""
