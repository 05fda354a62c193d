// The manager of a small operator, with one optional bug for each kind of fault. See README.md.
package main

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"time"

	"k8s.io/utils/ptr"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"

	v1 "example.quarterdeck.io/notebook/api/v1"
	"example.quarterdeck.io/notebook/controller"
)

func main() {
	bug := flag.String("bug", "", fmt.Sprint("switch on a bug, one of ", controller.Bugs))
	elect := flag.Bool("leader-elect", false, "work only while holding a Lease")
	webhook := flag.Bool("webhook", false, "serve the admission webhook on port 9443")
	flag.Parse()
	if err := run(controller.Bug(*bug), *elect, *webhook); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(bug controller.Bug, elect, webhook bool) error {
	if bug != "" && !slices.Contains(controller.Bugs, bug) {
		return fmt.Errorf("--bug %s: want one of %v", bug, controller.Bugs)
	}
	ctrl.SetLogger(zap.New(zap.ConsoleEncoder()))
	config, err := ctrl.GetConfig()
	if err != nil {
		return err
	}
	manager, err := ctrl.NewManager(config, ctrl.Options{
		Scheme:                  v1.NewScheme(),
		Metrics:                 metrics.Options{BindAddress: "0"}, // no port, so that many copies can run at once
		LeaderElection:          elect,
		LeaderElectionID:        "notebook-operator",
		LeaderElectionNamespace: "default",
		LeaseDuration:           ptr.To(4 * time.Second),
		RenewDeadline:           ptr.To(3 * time.Second),
		RetryPeriod:             ptr.To(500 * time.Millisecond),
	})
	if err != nil {
		return err
	}
	if err := controller.Setup(manager, bug); err != nil {
		return err
	}
	if webhook {
		if err := v1.SetupWebhook(manager); err != nil {
			return err
		}
	}
	return manager.Start(ctrl.SetupSignalHandler())
}
