"""Sends the messages of alerts: to webhooks and Alertmanager with aiohttp, and to other services with Apprise."""
