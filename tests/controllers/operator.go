package main

import (
	"context"
	"os"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
	"sigs.k8s.io/controller-runtime/pkg/predicate"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"
)

func newDatabase() *unstructured.Unstructured {
	database := &unstructured.Unstructured{}
	database.SetAPIVersion("example.com/v1")
	database.SetKind("Database")
	return database
}

// runOperator writes the `spec.access` of a Database to the file `applied`. Like most operators, it
// acts only on a generation that it has not observed.
func runOperator(applied string) error {
	options := ctrl.Options{Metrics: metrics.Options{BindAddress: "0"}}
	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), options)
	if err != nil {
		return err
	}

	apply := func(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
		return ctrl.Result{}, applyAccess(ctx, manager.GetClient(), request, applied)
	}
	builder := ctrl.NewControllerManagedBy(manager).For(newDatabase())
	builder = builder.WithEventFilter(predicate.GenerationChangedPredicate{})
	if err := builder.Complete(reconcile.Func(apply)); err != nil {
		return err
	}
	return manager.Start(ctrl.SetupSignalHandler())
}

func applyAccess(ctx context.Context, api client.Client, request ctrl.Request, applied string) error {
	database := newDatabase()
	if err := api.Get(ctx, request.NamespacedName, database); err != nil {
		return client.IgnoreNotFound(err)
	}
	observed, _, _ := unstructured.NestedInt64(database.Object, "status", "observedGeneration")
	if observed == database.GetGeneration() {
		return nil
	}

	access, _, _ := unstructured.NestedString(database.Object, "spec", "access")
	if err := os.WriteFile(applied, []byte(access), 0o600); err != nil {
		return err
	}
	path := []string{"status", "observedGeneration"}
	if err := unstructured.SetNestedField(database.Object, database.GetGeneration(), path...); err != nil {
		return err
	}
	return api.Status().Update(ctx, database)
}
