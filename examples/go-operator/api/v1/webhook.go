package v1

import (
	"context"
	"errors"

	ctrl "sigs.k8s.io/controller-runtime"
)

// SetupWebhook serves the webhook of config/webhook.yaml.
func SetupWebhook(manager ctrl.Manager) error {
	return ctrl.NewWebhookManagedBy(manager, &Notebook{}).WithDefaulter(greeter{}).Complete()
}

type greeter struct{}

// Default gives a notebook a greeting, and refuses one that is too long for the title of its page.
func (greeter) Default(_ context.Context, notebook *Notebook) error {
	if len(notebook.Spec.Greeting) > 80 {
		return errors.New("the greeting is longer than 80 bytes")
	}
	if notebook.Spec.Greeting == "" {
		notebook.Spec.Greeting = "hello"
	}
	return nil
}
