"""MQTT: start a broker, generate the configuration for an external one, and connect to either."""
